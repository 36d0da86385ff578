"""Measure the updates of a moving average of the weights, and compute the part that one machine would have added.

An update moves an average e toward the weights w: e' = e + a (w - e), where the *rate* a is 1 - decay. A least-squares
fit over a few coordinates gives a, and its residual tells whether the change was such an update at all.

If the run advances s times as fast as this node trains, the decay must become decay^s (Busbridge et al. 2023, arXiv
2307.13813). So s - 1 updates are *missing* for each one that the script makes.
"""

from __future__ import annotations

import math
from collections import deque
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

COPY_RATE = 0.9
"""Rate from which an update counts as a copy of the weights, as for a target network. Repeating it adds nothing."""
MAX_RESIDUAL = 0.3
"""Largest part of a change, beyond rounding, that a move toward the weights may leave unexplained."""
GAPS = 8
"""Number of the latest distances between updates from which their period is judged."""

Values = npt.NDArray[np.float64]


@dataclass(frozen=True, slots=True)
class Position:
    """Where this node and the run are, before a step."""

    samples: int
    """Samples that this script has trained."""
    progress: int
    """Samples of the whole run."""
    epoch: int = 0
    """The epoch of the script's latest pass over its loader."""
    has_gain: bool = True
    """Whether the run has the gain of `--adascale`. Without it, a step does not stand for several of one machine."""


def fitted_rate(before: Values, after: Values, weights: Values) -> float:
    """Return the a for which `before + a * (weights - before)` is closest to `after`; 0 if there is none."""
    lag = weights - before
    size = float(lag @ lag)
    return float((after - before) @ lag) / size if 0 < size < math.inf else 0.0


def is_update(before: Values, after: Values, weights: Values, rate: float, epsilon: float) -> bool:
    """Return whether a move toward the weights at this rate explains a change. epsilon: that of the average's dtype."""
    residual = after - before - rate * (weights - before)
    allowed = MAX_RESIDUAL * np.linalg.norm(after - before) + epsilon * np.linalg.norm(after)
    return rate > 0 and bool(np.linalg.norm(residual) <= allowed)


class MissingUpdates:
    """Adds up the missing updates of one average."""

    def __init__(self) -> None:
        self.count = 0.0
        """Missing updates that the script's counter of updates does not show yet."""
        self.log_decay = 0.0
        """The sum of -log(decay) over the missing updates that the average has not got yet."""
        self.gap = 0
        """This node's steps between the last two updates; 0 before the second."""
        self.unseen = 0
        """Progress that the run has made without this script, which the next update is to make up for."""
        self._last: tuple[int, Position] | None = None
        self._gaps = deque[int](maxlen=GAPS)
        self._first_span, self._further = 0.0, 0
        """1 / rate at the first update or the last copy, and the number of updates since."""
        self._is_mean = False
        """Whether all these updates have had the rates of a plain mean: 1/n, 1/(n + 1), and so on."""

    def updated(self, step: int, position: Position, rate: float) -> None:
        """Note that the script has updated the average at this rate, before this node's step number `step`."""
        last, self._last = self._last, (step, position)
        if last is None or rate >= 1:
            self._first_span, self._further, self._is_mean = 1 / rate, 0, True
        else:
            self._further += 1
            self._is_mean &= abs(1 / rate - self._first_span - self._further) < 0.2 + 0.1 * self._further
        if last is None:
            return
        self.gap, samples = step - last[0], position.samples - last[1].samples
        self._gaps.append(self.gap)
        # A plain mean over this node's steps weighs all parts of the run alike, as on one machine.
        if samples <= 0 or (self._is_mean and self._further):
            return
        if not self._counts_own_steps(new_epoch=position.epoch != last[1].epoch):
            return
        of_others = position.progress - last[1].progress - samples if position.has_gain else 0
        missing, self.unseen = (of_others + self.unseen) / samples, 0
        self.count += missing
        if rate < COPY_RATE:
            self.log_decay -= missing * math.log1p(-rate)

    def _counts_own_steps(self, *, new_epoch: bool) -> bool:
        """Return whether the script updates the average after a fixed number of this node's steps.

        Otherwise it goes by epochs, by the clock, or by the run's step, and no update is missing.
        """
        regular = self._gaps.count(self.gap) >= max(2, 0.75 * len(self._gaps))
        return self.gap == 1 or (regular and not new_epoch)
