"""Commands find the node that is meant, and `logs` reads its log while the files take turns."""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path

import pytest

from adpsgd_cli.node.log_reader import read_log
from adpsgd_node.config import runtime_dir
from adpsgd_node.daemon.control import node_files
from adpsgd_node.daemon.control.admin import hold_name
from adpsgd_node.daemon.control.node_files import ExitNote, note_log
from adpsgd_node.telemetry.node_output import RotatedFile


@pytest.fixture
def add_node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """Return a function that leaves the traces of a node in the runtime folder."""
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path))

    def add_node(run: str, name: str, *, runs: bool) -> None:
        log = tmp_path / f"{run}-{name}.log"
        log.write_text(f"log of {name} in {run}\n")
        note_log(runtime_dir(), run, name, log)
        if runs:
            node_files.begin(runtime_dir(), run, name)
            held.callback(hold_name(runtime_dir(), run, name).close)
        else:
            node_files.write_end(runtime_dir(), ExitNote(run=run, node=name, exit_code=0, at=float(len(name))))

    with ExitStack() as held:
        yield add_node


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ([], "log of gpu-a in r"),
        (["gpu-a"], "log of gpu-a in r"),
        (["gpu"], "log of gpu-a in r"),
        (["gpu-b"], "log of gpu-b in r"),
        (["gpu-"], "log of gpu-a in r"),
        (["--run=old"], "log of gpu-b2 in old"),
        (["gpu-a", "-n", "0"], ""),
    ],
)
def test_node_is_named_by_a_beginning_or_not_at_all_where_one_runs(add_node, cli, arguments, expected) -> None:
    add_node("r", "gpu-a", runs=True)
    add_node("r", "gpu-b", runs=False)
    add_node("old", "gpu-b2", runs=False)
    assert cli("logs", *arguments).strip() == expected


def test_several_that_run_are_named_to_choose_from(add_node, cli) -> None:
    add_node("r", "gpu-a", runs=True)
    add_node("r", "gpu-b", runs=True)
    assert "several nodes match: gpu-a (run r), gpu-b (run r);" in cli.error("logs", code=1)
    assert "named nix has run on this machine; these nodes have: gpu-a (run r)" in cli.error("logs", "nix", code=1)


@pytest.mark.parametrize("command", ["status", "explain", "drain", "stop", "checkpoint", "export", "set --samples=9"])
@pytest.mark.usefixtures("add_node")
def test_a_node_is_named_alone_or_as_an_option(cli, command) -> None:
    for name in (["n1"], ["--node", "n1"], ["n1", "--node=n1"]):
        assert "no node named n1 of run r runs" in cli.error(*command.split(), *name, "--run=r", code=1)
    assert "n1 and --node n2" in cli.error(*command.split(), "n1", "--node=n2")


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
def test_the_shell_completes_commands_and_nodes_that_run(add_node, cli, monkeypatch, words, expected) -> None:
    add_node("first", "n1", runs=True)
    add_node("second", "n2", runs=True)
    node_files.begin(runtime_dir(), "second", "n3")  # which runs no more
    monkeypatch.setenv("_ADPSGD_NODE_COMPLETE", "complete_bash")
    monkeypatch.setenv("COMP_WORDS", words)
    monkeypatch.setenv("COMP_CWORD", str(len(words.split(" ")) - 1))
    assert set(cli().split()) == expected


def test_last_lines_reach_back_into_older_files(tmp_path: Path) -> None:
    path = tmp_path / "node.log"
    file = RotatedFile(path, max_bytes=16)
    for number in range(6):
        file.write(b"line %d\n" % number)
    assert b"".join(read_log(path)) == b"".join(b"line %d\n" % number for number in range(6))
    assert list(read_log(path, 3)) == [b"line 3\n", b"line 4\n", b"line 5\n"]
    assert list(read_log(path, 0)) == []


def test_following_goes_on_through_a_change_of_files_to_the_last_line(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("adpsgd_cli.node.log_reader.POLL_INTERVAL_S", 0.0)
    path = tmp_path / "node.log"
    file = RotatedFile(path, max_bytes=16)
    file.write(b"line 0\n")
    steps = iter(range(1, 8))

    def writing() -> bool:
        """Write a line with each look, and end with the last."""
        number = next(steps)
        file.write(b"line %d\n" % number)
        return number < 7

    assert b"".join(read_log(path, writing=writing)) == b"".join(b"line %d\n" % number for number in range(8))
