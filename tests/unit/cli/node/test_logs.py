"""`logs` finds the log of the node that is meant, and reads it while its files take turns."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from adpsgd_cli.main import main
from adpsgd_cli.node.log_reader import read_log
from adpsgd_node.checkpoint.lock import Lock
from adpsgd_node.config import runtime_dir
from adpsgd_node.daemon.control import node_files
from adpsgd_node.daemon.control.admin import hold_name
from adpsgd_node.daemon.control.node_files import ExitNote, note_log
from adpsgd_node.telemetry.node_output import RotatedFile


class Machine:
    """Nodes as they leave their traces in the runtime folder."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.held: list[Lock] = []

    def add(self, run: str, name: str, *, runs: bool) -> None:
        log = self.folder / f"{run}-{name}.log"
        log.write_text(f"log of {name} in {run}\n")
        note_log(runtime_dir(), run, name, log)
        if runs:
            node_files.begin(runtime_dir(), run, name)
            self.held.append(hold_name(runtime_dir(), run, name))
        else:
            node_files.write_end(runtime_dir(), ExitNote(run=run, node=name, exit_code=0, at=float(len(name))))


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Machine]:
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path))
    machine = Machine(tmp_path)
    yield machine
    for lock in machine.held:
        lock.close()


def logs(monkeypatch: pytest.MonkeyPatch, *arguments: str) -> int:
    monkeypatch.setattr(sys, "argv", ["adpsgd-node", "logs", *arguments])
    with pytest.raises(SystemExit) as ended:
        main()
    assert isinstance(ended.value.code, int)
    return ended.value.code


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
def test_node_is_named_by_a_beginning_or_not_at_all_where_one_runs(
    machine: Machine,
    monkeypatch: pytest.MonkeyPatch,
    capfdbinary: pytest.CaptureFixture[bytes],
    arguments: list[str],
    expected: str,
) -> None:
    machine.add("r", "gpu-a", runs=True)
    machine.add("r", "gpu-b", runs=False)
    machine.add("old", "gpu-b2", runs=False)
    assert logs(monkeypatch, *arguments) == 0
    assert capfdbinary.readouterr().out.decode().strip() == expected


def test_several_that_run_are_named_to_choose_from(
    machine: Machine, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    machine.add("r", "gpu-a", runs=True)
    machine.add("r", "gpu-b", runs=True)
    assert logs(monkeypatch) == 1
    assert "several nodes match: gpu-a (run r), gpu-b (run r); type the name of one" in capsys.readouterr().err
    assert logs(monkeypatch, "nix") == 1
    assert "no node named nix has run on this machine; these nodes have: gpu-a (run r)" in capsys.readouterr().err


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
