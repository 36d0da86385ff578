"""What a script writes down of its loss, on a clock of the test's own."""

from __future__ import annotations

import json
import resource
from pathlib import Path
from typing import Any

import pytest

from adpsgd_node.tasks.history import HISTORY_FILE, LEAST_INTERVAL_S, RESULT_FILE, LossHistory, write_result


class Clock:
    now = 50.0

    def __call__(self) -> float:
        return self.now


def lines(path: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in path.read_text().splitlines()]


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / HISTORY_FILE


@pytest.mark.parametrize(("loss", "written"), [(0.5, 0.5), (float("nan"), None)])
def test_a_line_tells_step_samples_seconds_and_loss(path: Path, loss: float, written: float | None) -> None:
    clock = Clock()
    with LossHistory(path, step=0, clock=clock) as history:
        clock.now += 2.0
        history.add(1, 96, loss)
        assert lines(path) == [{"step": 1, "samples_total": 96, "elapsed_s": 2.0, "loss": written}]


def test_quick_steps_share_a_line_with_their_mean_and_the_last_is_not_lost(path: Path) -> None:
    clock = Clock()
    with LossHistory(path, step=0, clock=clock) as history:
        for step in range(1, 8):
            history.add(step, 32 * step, float(step))
            clock.now += LEAST_INTERVAL_S / 2.5
    told = [(line["step"], line["loss"]) for line in lines(path)]
    assert told == [(1, 1.0), (4, 3.0), (7, 6.0)]


def test_a_long_run_does_not_fill_the_disk(path: Path) -> None:
    clock = Clock()
    with LossHistory(path, step=0, clock=clock) as history:
        clock.now += 1e6
        for step in range(1, 1001):
            history.add(step, step, 1.0)
            clock.now += 1.0
    assert 8 <= len(lines(path)) <= 12


def test_a_new_run_begins_the_file_anew_and_one_that_goes_on_appends(path: Path) -> None:
    for step, expected in ((0, [1]), (0, [1]), (1, [1, 2])):
        with LossHistory(path, step=step, clock=Clock()) as history:
            history.add(step + 1, 32, 1.0)
        assert [line["step"] for line in lines(path)] == expected


def test_a_script_that_fails_leaves_what_it_had(path: Path) -> None:
    clock = Clock()
    with pytest.raises(ValueError, match="stop"), LossHistory(path, step=0, clock=clock) as history:
        history.add(1, 1, 2.0)
        history.add(2, 2, 1.0)
        raise ValueError("stop")
    assert [line["step"] for line in lines(path)] == [1, 2]


def test_a_full_disk_costs_lines_and_is_said_once(path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    clock = Clock()
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    with LossHistory(path, step=0, clock=clock) as history:
        history.add(1, 32, 1.0)
        size = path.stat().st_size
        resource.setrlimit(resource.RLIMIT_FSIZE, (size + 10, hard))
        try:
            for step in (2, 3):
                clock.now += 1
                history.add(step, 32 * step, 1.0)
        finally:
            resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
        clock.now += 1
        history.add(4, 128, 1.0)
    assert [line["step"] for line in lines(path)] == [1, 4]
    assert capsys.readouterr().err.count("cannot write losses") == 1


def test_a_folder_that_is_gone_does_not_end_the_training(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with LossHistory(tmp_path / "gone" / HISTORY_FILE, step=0, clock=Clock()) as history:
        history.add(1, 32, 1.0)
    write_result(tmp_path / "gone", {"test_accuracy": 0.9})
    assert [line.split(":")[0] for line in capsys.readouterr().err.splitlines()] == [
        f"cannot write losses to {tmp_path / 'gone' / HISTORY_FILE}",
        f"cannot write the test results to {tmp_path / 'gone' / RESULT_FILE}",
    ]
