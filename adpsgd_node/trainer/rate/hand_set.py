"""Tell whether a learning rate that the script sets by hand follows the run's progress, or the script's own steps.

That a script reads `node.progress` proves nothing, as it may only print it. A rate that is computed from the progress
changes only after the script has read a new progress. It also moves as unevenly as the progress, which jumps whenever
news of other nodes arrives.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from itertools import pairwise

from adpsgd_node.trainer.progress import Progress

WINDOW = 10
"""Number of changes of the rate that are compared with the progress."""
EVEN, UNEVEN = 1.2, 1.9
"""Ratios between two successive changes up to which a value moves evenly, and from which it jumps."""


class HandSetRate:
    """Compares the changes of a rate with the values of the run's progress that the script has read."""

    def __init__(self) -> None:
        self.read: Progress | None = None
        """The latest progress that the script has read."""
        self._changes: deque[tuple[float, Progress]] = deque(maxlen=WINDOW)
        """The latest rates, each with `read` at that time."""
        self._repeats = 0
        """Changes in a row without a new `read`."""

    def counts_own_steps(self, rate: float) -> bool:
        """Note that the script has changed the rate; return whether it cannot have computed it from the progress."""
        if self.read is None:
            return True
        # One repeat proves nothing: the script may read the progress again between computing the rate and its step.
        self._repeats = self._repeats + 1 if self._changes and self._changes[-1][1] == self.read else 0
        self._changes.append((rate, self.read))
        if self._repeats > 1:
            return True
        if len(self._changes) < WINDOW or _unevenness([rate for rate, _ in self._changes]) > EVEN:
            return False
        # The rate may lag a step behind the progress, so a jump at either end of the window does not count.
        read = [progress for _, progress in self._changes][2:-2]
        counts = ([one.steps for one in read], [one.samples for one in read], [one.weighted_samples for one in read])
        return all(_unevenness(values) >= UNEVEN for values in counts)


def _unevenness(values: Sequence[float]) -> float:
    """Return the largest ratio between two successive changes of a value; 1 if it always changes by as much."""
    changes = [abs(later - earlier) for earlier, later in pairwise(values)]
    ratios = (max(pair) / min(pair) if min(pair) else float("inf") for pair in pairwise(changes) if max(pair))
    return max(ratios, default=1.0)
