"""Spare a small data set the extra samples that would only make the model overfit sooner.

Extra samples make up for a gain that the warm-up or the ceiling holds back, so that the mean of the models travels as
far as one machine's model. But that mean has less noise. If the script's steps are large and mostly noise, its model is
limited by that noise, and not by the distance. The nodes are then ahead of one machine, and each further pass over a
small data set brings them past their best model. So there, a sample counts up to what the gradients' similarity alone
would allow.

A training loss that falls by much shows the opposite: the model still has much to learn, and needs the distance. That
shows only after a while, so the spared samples are a *loan*, which the node then trains after all. The constants were
chosen by the table `repeats` of `benchmarks/rates`.
"""

from __future__ import annotations

import math

REACH = (0.01, 0.02)
"""The part of the weights' size that a step moves, from which the rule begins to apply, and applies in full."""
SIMILARITY = (0.22, 0.12)
"""The same for the cosine between two gradients."""
EPOCH_STEPS = (150.0, 50.0)
"""The same for the steps in an epoch."""
LOSS_LEFT = (0.55, 0.75)
"""The same for the training loss, as a part of its first value."""
FIRST_STEPS, RECENT_STEPS = 4, 10
"""The steps over which the first and the present training loss are averaged."""
REPAID_PART = 0.5
"""The part of its speed-up above 1 that a node gives up while it repays its loan."""


class LossFall:
    """Follows how far the training loss has fallen on one node."""

    def __init__(self) -> None:
        self._first = self._recent = self._last = 0.0
        self._steps = self._steps_at_last = 0

    @property
    def left(self) -> float:
        """The present loss as a part of the first; 1 if no positive loss is known."""
        return self._recent / self._first if self._first else 1.0

    def add(self, loss: float, steps: int) -> None:
        """Add so many steps, and the last loss that the script has logged, which may be that of earlier steps."""
        self._steps += steps
        if loss == self._last or not 0 < loss < math.inf:
            return
        covered = self._steps - self._steps_at_last
        if not self._first or self._steps <= FIRST_STEPS:
            self._first = self._recent = self._first + (loss - self._first) * covered / self._steps
        else:
            self._recent += (loss - self._recent) * min(1.0, covered / min(RECENT_STEPS, self._steps / 2))
        self._last, self._steps_at_last = loss, self._steps


class Loan:
    """The extra samples that one node has been spared, in its steps."""

    def __init__(self) -> None:
        self._owed = 0.0
        self._step = 0

    def credit(self, step: int, offered: float, spare: float, loss_left: float) -> float:
        """Return what a sample counts beyond the gain's share; a negative value while the node repays.

        offered: the credit by `noise_limited`. spare: by how much the share is above its least value.
        """
        credit = -REPAID_PART * spare if self._owed > 0 and loss_left < LOSS_LEFT[0] else offered
        self._owed += max(0, step - self._step) * credit
        self._step = step
        return credit


def noise_limited(reach: float, similarity: float, epoch_steps: float, loss_left: float) -> float:
    """Return how far the rule applies to a run that repeats its data, from 0 to 1."""
    by_steps = _ramp(reach, *REACH) * _ramp(similarity, *SIMILARITY)
    return by_steps * _ramp(epoch_steps, *EPOCH_STEPS) * _ramp(loss_left, *LOSS_LEFT)


def _ramp(value: float, at_zero: float, at_one: float) -> float:
    return min(1.0, max(0.0, (value - at_zero) / (at_one - at_zero)))
