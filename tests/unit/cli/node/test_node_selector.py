"""Every command about a node takes its name in the same way."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest
from typer.testing import CliRunner

from adpsgd_cli.main import build, main
from adpsgd_node.config import runtime_dir
from adpsgd_node.daemon.control import node_files
from adpsgd_node.daemon.control.admin import hold_name
from adpsgd_node.errors import AdpsgdError, ConfigError

COMMANDS = (["status"], ["explain"], ["drain"], ["stop"], ["checkpoint"], ["export"], ["set", "--samples=9"])


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path))
    return runtime_dir()


@pytest.mark.parametrize("command", COMMANDS, ids=lambda command: command[0])
@pytest.mark.parametrize("name", [["n1"], ["--node", "n1"], ["n1", "--node=n1"]], ids=" ".join)
def test_a_node_is_named_alone_or_as_an_option(command: list[str], name: list[str]) -> None:
    with pytest.raises(AdpsgdError, match="no node named n1 of run r runs on this machine"):
        CliRunner().invoke(build(), [*command, *name, "--run=r"], catch_exceptions=False)


@pytest.mark.parametrize("command", COMMANDS, ids=lambda command: command[0])
def test_two_names_are_refused(command: list[str]) -> None:
    with pytest.raises(ConfigError, match="two nodes are named, n1 and --node n2: give only one"):
        CliRunner().invoke(build(), [*command, "n1", "--node=n2"], catch_exceptions=False)


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ("adpsgd-node drain ", {"n1", "n2"}),
        ("adpsgd-node status --node n", {"n1", "n2"}),
        ("adpsgd-node explain n1", {"n1"}),
        ("adpsgd-node status --run ", {"first", "second"}),
        ("adpsgd-node expl", {"explain"}),
    ],
)
def test_the_shell_completes_commands_and_nodes_that_run(
    folder: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], words: str, expected: set[str]
) -> None:
    held = []
    for run, name in (("first", "n1"), ("second", "n2"), ("second", "n3")):
        node_files.begin(folder, run, name)
        if name != "n3":  # which runs no more
            held.append(hold_name(folder, run, name))
    monkeypatch.setenv("_ADPSGD_NODE_COMPLETE", "complete_bash")
    monkeypatch.setenv("COMP_WORDS", words)
    monkeypatch.setenv("COMP_CWORD", str(len(words.split(" ")) - 1))
    monkeypatch.setattr(sys, "argv", ["adpsgd-node"])
    with pytest.raises(SystemExit):
        main()
    for lock in held:
        lock.close()
    assert set(capsys.readouterr().out.split()) == expected


def test_completion_can_be_shown_for_a_shell(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("_TYPER_COMPLETE_TEST_DISABLE_SHELL_DETECTION", "1")
    monkeypatch.setattr(sys, "argv", ["adpsgd-node", "--show-completion", "bash"])
    with pytest.raises(SystemExit):
        main()
    assert "_ADPSGD_NODE_COMPLETE=complete_bash" in capsys.readouterr().out
