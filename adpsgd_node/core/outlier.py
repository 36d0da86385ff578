"""Decide whether a node's loss stays several times that of the others, or has jumped."""

from __future__ import annotations

import math
import statistics
from collections import deque
from collections.abc import Sequence

TIMES = 3.0
WINDOW = 20
"""Losses of a node from which it decides."""
HIGH = 16
"""Those of them that must be too high: losses of small batches are far apart."""
NEGLIGIBLE = 1e-4
"""A loss below this is never too high. Near a perfect fit, losses of healthy nodes differ by orders of magnitude."""
JUMP = 100.0
"""A loss has jumped if it is so many times the highest of `WINDOW` or more before it."""


class LossWatch:
    """Compares the losses of one node with the median of the others'."""

    def __init__(self) -> None:
        self._pairs: deque[tuple[float, float]] = deque(maxlen=WINDOW)
        self._before: deque[float] = deque(maxlen=3)
        self._noted = 0

    def note(self, own: float, others: Sequence[float], *, repeated: bool = False) -> None:
        """Add the loss of a new step. It counts against earlier ones of the others too, as a step may take long.

        repeated: whether the script has logged no loss after the previous call, as Transformers does for 500 steps by
            default. Such a loss is never counted as too high again: the node's real loss may have fallen meanwhile.
        """
        if repeated and others and min(others) > 0 and _is_high(own, statistics.median(others)):
            return
        self._noted += 1
        if not math.isfinite(own):  # the script has logged none
            return
        if not others or min(others) <= 0:  # a ratio means nothing for such a loss
            self._pairs.clear()
            return
        self._before.append(statistics.median(others))
        self._pairs.append((own, max(self._before)))

    @property
    def decided(self) -> bool:
        """Whether it is known if the first `WINDOW` losses are too high: a few that are not suffice."""
        return self._noted >= WINDOW or sum(not _is_high(*pair) for pair in self._pairs) > WINDOW - HIGH

    @property
    def high(self) -> tuple[float, float] | None:
        """The usual loss of this node and of the others if the first is too high; else None."""
        if sum(_is_high(*pair) for pair in self._pairs) < HIGH:
            return None
        return statistics.median(own for own, _ in self._pairs), statistics.median(each for _, each in self._pairs)


def _is_high(own: float, others: float) -> bool:
    return own > max(TIMES * others, NEGLIGIBLE)
