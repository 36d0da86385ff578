"""Say which trained epochs a script skips at its start, why it replays some, and what a replay means."""

from __future__ import annotations

import sys

from adpsgd_node.resume.epochs.view import FILE_TRACKERS, TRACKERS
from adpsgd_node.trainer.reporting.warning import inform

LONG_S = 30.0
"""A replay of more seconds than these is worth a change of the script."""
SKIP_LINES = (
    "Write `import adpsgd_node`, and put the work after each epoch under `if not adpsgd_node.epoch_is_skipped():`"
)


class SkippedEpochs:
    """Reports on one start of a script."""

    def __init__(self) -> None:
        self._left, self._obstacle = range(0), ""
        self._has_reported = self._has_advised = False

    def plan(self, left: range, obstacle: str) -> None:
        """Note the epochs that the script leaves, and why it replays others; that may be empty."""
        self._left, self._obstacle = left, obstacle
        if left:
            inform(f"{_skips(left, 0)}, without their validation, saving and logging")

    def replays(self, epochs: range, pause_s: float, *, has_past: bool) -> None:
        """Note that the script replays the first of these trained epochs.

        pause_s: its time for one; 0 if not known. has_past: whether the node undoes what the replay writes to files.
        """
        if self._left and epochs.start < self._left.start:
            epochs = range(epochs.start, self._left.start)
        seconds = len(epochs) * pause_s
        if epochs and not self._has_reported:
            self._has_reported, why = True, self._obstacle and f", as {self._obstacle}"
            inform(f"{_skips(epochs, seconds)}. It replays their other work{why}")
        effects = [f"takes about {_duration(seconds)}"] * (seconds > LONG_S)
        trackers = [name for name in TRACKERS if name in sys.modules and not (has_past and name in FILE_TRACKERS)]
        effects += [f"may send false values for these epochs to {name}" for name in trackers[:1]]
        if epochs and effects and not self._has_advised:
            self._has_advised = True
            inform(f"the replay validates, saves and logs again, which {', and '.join(effects)}. {SKIP_LINES}")


def _skips(epochs: range, seconds: float) -> str:
    which = f"epochs {epochs[0]} to {epochs[-1]}" if len(epochs) > 1 else f"epoch {epochs[0]}"
    takes = f" in about {_duration(seconds)}" if seconds else ""
    return f"the script skips {which} (counted from 0){takes}, which the run has trained already"


def _duration(seconds: float) -> str:
    return f"{max(1, round(seconds))} s" if seconds < 120 else f"{round(seconds / 60)} min"
