"""Notice a script that only validates, while the other nodes train the run.

A script validates after each epoch, also after one that it skips. If that takes a slow machine longer than the others
need for a whole epoch, its script never catches up with the run.
"""

from __future__ import annotations

from typing import NamedTuple

LEAST_S = 30.0
EPOCHS, TARGET_PART = 2, 0.2
"""The script is judged after `LEAST_S`, once the run has gone on by so many epochs, or by this part of its target."""
LITTLE = 0.05
"""A script does not help if it trains less than this part of what the average node does."""
MOSTLY = 0.5
"""The least part of its time that such a script spends in pauses. Otherwise its steps are just slow."""


class Observation(NamedTuple):
    """A node's counters at one moment."""

    at: float
    own_samples: int
    run_samples: int
    pauses: int
    is_paused: bool


class ValidationWatch:
    """Watches one node's script. Call `update` about every second."""

    def __init__(self) -> None:
        self._first: Observation | None = None
        """The beginning of the time in which the script has not helped."""
        self._paused_s = self._updated_at = 0.0

    def update(self, now: Observation, *, nodes: int, epoch_samples: int, target_samples: int) -> bool:
        """Return whether the script only validates. The numbers of samples are 0 if they are not known."""
        self._paused_s += now.is_paused * (now.at - self._updated_at)
        self._updated_at, first = now.at, self._first or now
        trained, seconds = now.run_samples - first.run_samples, now.at - first.at
        helps = nodes * (now.own_samples - first.own_samples) > LITTLE * trained
        if first is now or helps or self._paused_s < MOSTLY * seconds:
            self._first, self._paused_s = now if now.is_paused else None, 0.0
            return False
        enough = min(filter(None, (EPOCHS * epoch_samples, TARGET_PART * target_samples)), default=0)
        # Within a single pause, the script may as well hang, which `HangDetector` reports.
        return seconds >= LEAST_S and trained >= enough > 0 and now.pauses > first.pauses
