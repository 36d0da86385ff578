"""Warnings of a script's process reach the daemon's log once each; without a daemon, they are Python's warnings."""

from __future__ import annotations

import logging
import warnings
from collections.abc import Iterator
from pathlib import Path

import pytest

from adpsgd_node.daemon.script.warning_log import MAX_WARNINGS, WarningLog, WarningPipe
from adpsgd_node.telemetry.log import ROOT, set_up_logging
from adpsgd_node.trainer.reporting.warning import inform, warn
from adpsgd_node.wire.script_warning import PIPE, ScriptWarning


@pytest.fixture
def lines(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[list[str]]:
    """Yield the log of a daemon whose socket would be in `tmp_path`, without the times."""
    monkeypatch.setenv("ADPSGD_TRAINER_SOCKET", str(tmp_path / "daemon"))
    logger, written = logging.getLogger(ROOT), list[str]()
    level = logger.level
    monkeypatch.setattr(logger, "handlers", [])
    monkeypatch.setattr(logger, "propagate", logger.propagate)
    set_up_logging("a", write=lambda line: written.append(line.partition(" ")[2]))
    yield written
    logger.setLevel(level)


@pytest.mark.parametrize("action", ["ignore", "error"])
async def test_each_warning_is_logged_once_over_restarts(lines: list[str], tmp_path: Path, action) -> None:
    log = WarningLog(lambda options: f"adpsgd-node up {' '.join(options)} {'x' * 600}.py")
    for start in range(2):
        pipe = WarningPipe(tmp_path, log.show)
        with warnings.catch_warnings(action=action):
            warn(f"a pass had {start} batches")
            warn("the end lags", options=("--batches", "i"))
            inform("an epoch is skipped")
        pipe.close()
        (tmp_path / PIPE).unlink()
    assert lines == [
        "WARNING a from-script: a pass had 0 batches",
        "WARNING a from-script: the end lags. Start the nodes with --batches i, this one as: "
        f"adpsgd-node up --batches i {'x' * 600}.py",
        "INFO a from-script: an epoch is skipped",
    ]


async def test_text_stays_text_and_other_lines_are_dropped(lines: list[str], tmp_path: Path) -> None:
    pipe = WarningPipe(tmp_path, WarningLog().show)
    (tmp_path / PIPE).write_bytes(b'\xff\n["a", [1], true]\n' + b"[" * 3000 + b"\n")
    warn("100%s\nERROR \x1b[2J")
    warn("é" * 100_000)
    pipe.close()
    assert lines[0] == r"WARNING a from-script: 100%s\nERROR \x1b[2J"
    assert lines[1].endswith("éé...")
    assert len(lines) == 2


def test_the_number_of_warnings_is_limited(lines: list[str]) -> None:
    log = WarningLog()
    for number in range(2 * MAX_WARNINGS):
        log.show(ScriptWarning(f"layers.{number}.bias is missing"))
    assert len(lines) == MAX_WARNINGS + 1
    assert "further ones are not shown" in lines[-1]


async def test_a_daemon_that_does_not_read_never_holds_up_the_script(lines: list[str], tmp_path: Path) -> None:
    pipe = WarningPipe(tmp_path, WarningLog().show)
    with pytest.warns(RuntimeWarning, match="xxx"):
        [warn("x" * 4000) for _ in range(300)]
    pipe.close()
    with pytest.warns(RuntimeWarning, match="the daemon has ended. Start the nodes with --thaw"):
        warn("the daemon has ended", options=("--thaw",))
    assert len(lines) == 1


@pytest.mark.parametrize(("text", "shown"), [("", True), ("the rate", False)])
def test_without_a_daemon_only_a_filter_with_its_text_hides_a_warning(capsys, text: str, shown: bool) -> None:
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", message=text)
        warn("the rate lags")
    assert capsys.readouterr().err == "adpsgd-node: Warning: the rate lags\n" * shown


@pytest.mark.parametrize(
    ("first", "second", "command"),
    [
        ("--epochs 3", "--batches i", "--epochs 3 --batches i"),
        ("--batches n", "--batches i", "--batches n --batches i"),
        ("--batches i", "--batches i", "--batches i"),
        ("--epochs 3", "--steps 90", "--steps 90"),
    ],
)
def test_a_command_also_has_the_options_of_earlier_warnings(lines: list[str], first, second, command) -> None:
    log = WarningLog(" ".join)
    log.show(ScriptWarning("there is no target", tuple(first.split())))
    log.show(ScriptWarning("the rate lags", tuple(second.split())))
    assert lines[-1].endswith(f"this one as: {command}")
