"""Watch what the gain (`core/gain`) causes on one node, so that the gain backs off before the model is harmed.

The gain takes steps that disagree for noise, which averaging removes. At too high a rate, steps disagree for another
reason: each node overshoots the minimum in the loss's steepest directions, and swings back, out of phase with the other
nodes. The cosines between the nodes' steps then average to zero although the steps are no noise, and a higher rate
makes the swing larger. `Oscillation` measures that part of the steps. It is the part of AdaScale's true gradient that
the nodes do not share, as each has its own model.

`Trust` is for what that measure misses or sees too late: it falls when the steps or the loss jump.

`Ceiling` is for a harm without any such sign. Between two exchanges, each model moves alone at the raised rate, however
many nodes there are. If the models then lie too far apart, their gradients say little about the mean of the models.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

ADAPTATION = 0.03
"""Part of the way by which a moving average moves toward a measured cosine, for each step that the cosine covers."""
MAX_ADAPTATION = 0.3
"""The most that one cosine moves it, however many steps that cosine covers."""
ADAPTATION_PER_EXCHANGE = 0.1
"""The same for what each exchange measures once, however many steps it covers."""
NOISE_VARIANCE = 0.15
"""The variance of the cosines that is still taken for noise. Noise in d equally strong directions gives 1 / d."""
SWING_VARIANCE = 0.5
"""The variance from which all of the steps count as a swing. Four nodes that were about to diverge had 0.35 to 0.4."""
JUMP_TIMES = 2.5
JUMP_IN_A_ROW = 3
"""A value has jumped if it is so many times its moving average, so often in a row. One bad batch is no jump."""
JUMP_DEVIATIONS = 4.0
"""It must also lie so many mean deviations above that average, as the losses of small batches scatter widely."""
JUMP_ADAPTATION = 0.02
JUMP_WARM_UP = 10
"""Part of the way by which that average moves toward each value, and the values that it needs before it counts."""
RECOVERY_STEPS = 1000
"""Steps in which `Trust` grows from 0 to 1, and in which a swing in one direction is forgotten."""
SAFE_GAIN = 6.5
"""The gain that a node accepts on its peers' word. With 8, SGD at a high rate ended 4 % above one machine."""
MAX_GAIN = 128.0
"""Largest gain, whatever a node observes."""
ADDED_DRIFT = 0.04
"""Part of the weights' size that the gain may add to a model's random walk between two exchanges."""
DOUBLING_STEPS = 20
"""Whole steps in which the gain may double."""
STRIDE_GROWTH = 0.75
"""A change grows with the number of its steps if they agree, and with the root of that number if they are noise."""


def adaptation(steps: float) -> float:
    """Return the part of the way by which a moving average moves toward a measurement that covers `steps`."""
    return min(MAX_ADAPTATION, ADAPTATION * steps)


@dataclass(frozen=True, slots=True, kw_only=True)
class Stride:
    """What a node's own steps have changed in its model between two exchanges."""

    steps: int
    length: float
    """The norm of the change, divided by the learning rate."""
    turn: float
    """The cosine between this change and the node's change before it."""
    reach: float = math.inf
    """The change relative to the size of the weights, as it would be with whole steps at a gain of 1."""


class Oscillation:
    """One node's estimate of the part of its steps that only swings back and forth: from 0 to 1."""

    def __init__(self) -> None:
        self.turn = 0.0
        """Moving average of the cosine between two successive changes of this node."""
        self._in_one_direction = 0.0
        self._mean = self._square = 0.0
        """Moving averages of the cosines between this node and its partners, and of their squares."""

    @property
    def value(self) -> float:
        """The larger of two measures, as each is blind where the other is not.

        With SGD at rate r in a direction of curvature h, each step undoes the part r * h of the one before, and two
        successive steps have the cosine -r * h / 2. That also shows a swing in many directions at once, but only if
        exchanges follow each other within a few steps. A swing in one direction also shows at longer intervals, as
        cosines between the nodes that are near 1 or -1.
        """
        return min(1.0, max(self._in_one_direction, -2 * self.turn))

    def turned(self, stride: Stride) -> None:
        """Add one of this node's own changes."""
        self.turn += adaptation(stride.steps) * (stride.turn - self.turn)

    def compared(self, cosine: float, steps: float) -> None:
        """Add the cosine between this node's change and a partner's. steps: those since the last was added."""
        self._mean += adaptation(steps) * (cosine - self._mean)
        self._square += adaptation(steps) * (cosine**2 - self._square)
        # A few cosines of one sign can hide a swing, and a few steps at too high a rate can ruin the model. So this
        # measure rises at once, but falls slowly.
        measured = (self._square - self._mean**2 - NOISE_VARIANCE) / (SWING_VARIANCE - NOISE_VARIANCE)
        self._in_one_direction = max(0.0, min(1.0, measured), self._in_one_direction - steps / RECOVERY_STEPS)


class Jumps:
    """Finds the jumps in a series of positive values."""

    def __init__(self) -> None:
        self._mean = self._deviation = 0.0
        self._count = self._high = 0

    def add(self, value: float) -> bool:
        """Add the next value, and return whether it completes a jump. Other than positive values are ignored."""
        if not 0 < value < math.inf:
            return False
        limit = max(JUMP_TIMES * self._mean, self._mean + JUMP_DEVIATIONS * self._deviation)
        is_high = self._count >= JUMP_WARM_UP and value > limit
        self._count, self._high = self._count + 1, self._high + 1 if is_high else 0
        part = max(JUMP_ADAPTATION, 1 / self._count)
        self._mean += part * (value - self._mean)
        # Only values below the average count, so that a jump does not raise its own limit. They make half of the sum.
        self._deviation += part * (2 * max(0.0, self._mean - value) - self._deviation)
        return is_high and self._high % JUMP_IN_A_ROW == 0


class Trust:
    """The part of the gain above 1 that one node uses. Each jump of its steps or its loss halves that part."""

    def __init__(self) -> None:
        self.value = 1.0
        self.cause = ""
        """What has jumped last: "steps" or "loss"; empty if nothing has."""
        self._lengths, self._losses = Jumps(), Jumps()
        self._loss = math.nan

    def stepped(self, stride: Stride, loss: float) -> None:
        """Add one of this node's own changes, and the loss that its script has logged last; NaN if there is none."""
        self.value = min(1.0, self.value + stride.steps / RECOVERY_STEPS)
        if self._lengths.add(stride.length / stride.steps**STRIDE_GROWTH):
            self.value, self.cause = self.value / 2, "steps"
        if loss != self._loss and self._losses.add(loss):  # scripts log their loss less often than nodes exchange
            self.value, self.cause = self.value / 2, "loss"
        self._loss = loss


class Ceiling:
    """The largest gain that one node's own steps allow. Nothing that a peer reports can raise it."""

    def __init__(self, first: float = 1.0) -> None:
        self.reach = 0.0
        """The mean `Stride.reach` of a single step; 0 before the first."""
        self.warm = first
        """The gain up to which the node has warmed up."""

    def stepped(self, stride: Stride) -> None:
        """Add one of this node's own changes."""
        if 0 < stride.reach < math.inf:
            reach = stride.reach / stride.steps**STRIDE_GROWTH
            self.reach += (MAX_ADAPTATION if self.reach else 1.0) * (reach - self.reach)

    def warm_up(self, steps: float, *, calm: bool) -> None:
        """Count the whole steps of one change. calm: whether the node sees neither oscillation nor jumps."""
        self.warm = min(MAX_GAIN if calm else SAFE_GAIN, self.warm * 2 ** min(1.0, steps / DOUBLING_STEPS))

    def at(self, interval_steps: float, divisor: float = 1.0, added: float = ADDED_DRIFT) -> float:
        """Return the ceiling for so many steps between two exchanges, each with 1 / `divisor` of the micro-batches."""
        # Noise adds up as a random walk. At a gain of the root of k, a divided step has the noise of a whole one.
        drift = self.reach * math.sqrt(max(1.0, interval_steps))
        return min(MAX_GAIN, math.sqrt(divisor) * (1 + added / drift)) if drift else MAX_GAIN
