from __future__ import annotations

import logging
import math

import pytest

from adpsgd_node.core.run.script_progress import ProgressUnit, ScriptProgress
from adpsgd_node.daemon.status.progress_log import ProgressLog, Reading


@pytest.fixture
def logged(caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch):
    """Return a function that gives the lines of one of two nodes, which makes 10 steps of 8 samples a second."""
    monkeypatch.setattr(logging.getLogger("adpsgd_node"), "propagate", True)
    caplog.set_level(logging.INFO, "adpsgd_node")

    def logged(seconds: int, target: int = 0, until: float = math.inf) -> list[str]:
        def read(now: float) -> Reading:
            steps = int(10 * min(now, until))
            return Reading(
                step=steps, loss=1 / (steps + 1), samples_per_s=80.0 if now < until else 0.0,
                progress=ScriptProgress(ProgressUnit.SAMPLES, 16 * steps, target), stepping=now < until,
                left_s=(target - 16 * steps) / 160 if now > 1 else None,
            )  # fmt: skip

        log = ProgressLog(read)
        for second in range(seconds):
            log.update(second)
        log.conclude(seconds)
        return caplog.messages

    return logged


def test_first_step_is_told_and_then_a_line_a_minute_and_the_last_step(logged) -> None:
    *lines, last = logged(130, target=100_000)
    assert lines == [
        "step 10 of this node, loss 0.09091, 80 samples/s; the run: 160 of 100000 samples (0%)",
        "step 610 of this node, loss 0.001637, 80 samples/s; the run: 9760 of 100000 samples (9%), 9 min left",
        "step 1210 of this node, loss 0.0008258, 80 samples/s; the run: 19360 of 100000 samples (19%), 8 min left",
    ]
    assert last.startswith("step 1300 of this node,")


def test_last_step_is_told_once_when_the_script_has_stopped(logged) -> None:
    assert logged(100, until=0) == [], "a node without steps is silent"
    assert logged(200, until=20)[1:] == ["step 200 of this node, loss 0.004975; the run: 3200 samples, no target"]
