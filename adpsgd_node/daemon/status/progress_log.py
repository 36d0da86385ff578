"""Log the run's progress at the script's first step, then once a minute, and after its last step."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass

from adpsgd_node.core.run.script_progress import ScriptProgress
from adpsgd_node.telemetry.log import EventLog
from adpsgd_node.text import duration
from adpsgd_node.wire.admin import Worth

LINE_EVERY_S = 60.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Reading:
    """Progress of a node and its run."""

    step: int
    """Steps of this node."""
    loss: float
    """Last loss of this node; NaN if its script has logged none."""
    samples_per_s: float
    """Training speed of this node."""
    progress: ScriptProgress
    """Of the whole run."""
    left_s: float | None
    """Seconds until the target; None if not known."""
    stepping: bool
    """Whether the script is training."""
    worth: Worth | None = None
    """None: the run does not use the gain."""


class ProgressLog:
    """The progress messages of one node. Call `update` about every second."""

    def __init__(self, read: Callable[[float], Reading]) -> None:
        self._read = read
        self._log = EventLog("progress")
        self._logged_step = 0
        self._logged_at = -math.inf

    def update(self, now: float) -> None:
        """Log the progress if it is time for that and a step was made since the last message."""
        reading = self._read(now)
        if reading.step != self._logged_step and (not reading.stepping or now >= self._logged_at + LINE_EVERY_S):
            self._log_progress(reading, now)

    def conclude(self, now: float) -> None:
        """Log the final progress if a step was made since the last message."""
        reading = self._read(now)
        if reading.step != self._logged_step:
            self._log_progress(reading, now)

    def _log_progress(self, reading: Reading, now: float) -> None:
        """Log one line about this node and its run."""
        self._logged_step, self._logged_at = reading.step, now
        own = [f"step {reading.step} of this node"]
        if math.isfinite(reading.loss):
            own.append(f"loss {reading.loss:.4g}")
        if reading.samples_per_s >= 1:
            own.append(f"{reading.samples_per_s:.0f} {reading.progress.counted}/s")
        worth = f", {reading.worth}" if reading.worth and reading.worth.gain > 1 and reading.stepping else ""
        self._log.info(f"{', '.join(own)}; the run: {_run(reading)}{worth}")


def _run(reading: Reading) -> str:
    """Return how far the run is, as the end of the log line."""
    progress = reading.progress
    if not progress.total:
        return f"{progress}, no target"
    return (
        f"{progress}, {duration(reading.left_s)} left" if reading.left_s and progress.percent < 100 else str(progress)
    )
