"""What all commands share: help that imports little and tells what a user needs, the version, and Ctrl-C."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path
from unittest.mock import AsyncMock

import pytest
import typer.main
from typer.testing import CliRunner

from adpsgd_cli.main import build
from adpsgd_cli.options import ESSENTIAL, with_settings
from adpsgd_node import errors
from adpsgd_node.config import settings
from adpsgd_node.daemon.config.settings import NodeConfig

PROBE = """
import sys
from adpsgd_cli.main import main
for words in sys.argv[1:]:
    sys.argv[1:] = words.split()
    try:
        main()
    except SystemExit as end:
        assert end.code == 0, words
    heavy = {"torch", "grpc", "aiohttp", "matplotlib", "numpy", "google.protobuf"} & set(sys.modules)
    assert not heavy, (words, heavy)
"""


def test_help_imports_nothing_heavy() -> None:
    asked = [f"{command} --help" for command in ("up", "demo", "status", "drain", "checkpoint", "set", "")]
    ended = subprocess.run([sys.executable, "-c", PROBE, *asked, "--version"], capture_output=True, text=True)
    assert ended.returncode == 0, ended.stderr
    assert ended.stdout.count("Usage:") == len(asked)


@pytest.mark.parametrize("command", ["up", "demo", "compare", "status"])
def test_every_command_silences_the_log_of_grpc(cli, monkeypatch, command: str) -> None:
    """That log has lines such as "Got goaway" whenever a node ends while it is asked for its status."""
    monkeypatch.delenv("GRPC_VERBOSITY", raising=False)
    cli(command, "--help")
    assert os.environ["GRPC_VERBOSITY"] == "NONE"


@pytest.mark.parametrize("command", ["up", "doctor"])
def test_help_fits_on_a_page_and_leads_to_the_rest(command: str) -> None:
    help_text = CliRunner().invoke(build(command), [command, "--help"], env={"COLUMNS": "80"}).output
    assert len(help_text.splitlines()) <= 66
    options = [line.split()[1] for line in help_text.splitlines() if re.match("│ +-", line)]
    assert {"--seeds", "--listen", "--metered", "--output", "--help-all"} <= set(options)
    assert command != "up" or {"--auto", "--invite", "--fresh", "--ranks"} <= set(options)
    assert len(options) <= 15 + len(["--help", "--help-all"])
    assert "--chunk-bytes " not in help_text.partition("Arguments")[2]


def test_no_flag_looks_as_if_it_took_a_value() -> None:
    commands = [([], typer.main.get_command(build()))]
    for words, command in commands:  # grows meanwhile
        names = command.list_commands(None) if hasattr(command, "commands") else []
        commands += [([*words, name], command.get_command(None, name)) for name in names]
    asked = [[*words, "--help"] for words, _ in commands] + [["up", "--help-all"]]
    assert ["simulate", "training", "--help"] in asked
    for words in asked:
        result = CliRunner().invoke(build(words[0]), words, env={"COLUMNS": "200"})
        assert "--help" in result.output, words
        assert "<bool" not in result.output, words


def test_a_stored_command_with_a_counter_runs_after_one_line() -> None:
    app, calls = typer.Typer(), []
    app.command()(with_settings(lambda **given: calls.append(given), NodeConfig))
    result = CliRunner().invoke(app, ["--auto", "--counter=scheduled", "--counter", "i"])
    assert result.output.startswith("adpsgd-node: --counter is ignored")
    assert result.output.count("\n") == 1
    assert [{name for name, value in given.items() if value} for given in calls] == [{"auto"}]


def test_every_option_of_the_short_help_exists() -> None:
    params = {param.name for param in typer.main.get_command(build()).commands["up"].params}  # type: ignore[attr-defined]
    assert {name for options in ESSENTIAL.values() for name in options} <= params


def test_help_all_of_up_offers_every_setting_and_points_to_a_table_with_every_exit_code() -> None:
    help_text = CliRunner().invoke(build("up"), ["up", "--help-all"], env={"COLUMNS": "200"}).output
    for setting in settings(NodeConfig):
        assert (f"{setting.flag} " in help_text) is not setting.is_hidden, setting.flag
    hidden = {setting.flag for setting in settings(NodeConfig) if setting.is_hidden}
    assert hidden == {"--slow", "--slow-link", "--emulate-step-ms", "--emulate-link-mbps"}
    assert "--trainer-fd" not in help_text
    page = re.search(r"(docs/\S+)#exit-codes", help_text)[1]
    table = (Path(__file__).parents[3] / page).read_text().partition("## Exit codes")[2]
    for code in {0, *(getattr(errors, name).exit_code for name in errors.__all__)}:
        assert f"| {code} |" in table


@pytest.mark.parametrize(
    ("words", "text"),
    [(["up", "--help-all"], "'adpsgd-node[wandb]'"), (["up", "--help-all"], '[["a",'), (["compare", "--help"], "own]")],
)
def test_help_keeps_its_brackets(words: list[str], text: str) -> None:
    assert text in CliRunner().invoke(build(words[0]), words, env={"COLUMNS": "200"}).output


@pytest.mark.parametrize("asked", ["version", "--version"])
def test_version_is_told(cli, asked: str) -> None:
    assert cli(asked) == "adpsgd-node 0.9.0 (protocol 3)\n"


def test_completion_can_be_shown_for_a_shell(cli, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("_TYPER_COMPLETE_TEST_DISABLE_SHELL_DETECTION", "1")
    assert "_ADPSGD_NODE_COMPLETE=complete_bash" in cli("--show-completion", "bash")


def test_an_interrupted_command_ends_with_130_and_prints_nothing(cli, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("adpsgd_cli.node.checkpoint.find_node", AsyncMock(side_effect=KeyboardInterrupt))
    assert cli("checkpoint", code=130) == cli.err == ""
