"""Choose into how many parts the nodes divide one machine's step, so that the run ends soonest.

A script with gradient accumulation has A micro-batches in a step. A node that computes only p of them, its *part*, has
the *divisor* k = A / p. `core/gain` says how far such a step advances the run. But the node also makes k times as
many optimizer steps for the same samples, and exchanges more often. So with an interval of h steps, the run advances at

    (speed-up of the gain at k and h) / (1 + k * (optimizer's time + time of an exchange / h))

with both times in units of the time for A micro-batches. Each k is judged at its best h (`core/gain/interval.py`).

At the best k, the speed-up is usually below k, so a node makes more steps than one machine. A plain loop cannot: it has
*fixed steps*, and is at its end after a k-th of one machine's time. So its divisor is lowered until the run *keeps up*:

    k <= (weight of a sample at k) * (speed of all nodes, in units of this node's)

Its part is then a mean, such as 2.4, which the script reaches by steps of 2 and of 3 micro-batches.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import NamedTuple

from adpsgd_node.core.gain.estimates import Estimates
from adpsgd_node.core.gain.instability import MAX_GAIN
from adpsgd_node.core.gain.interval import Situation, best_interval, speed_at
from adpsgd_node.core.gain.rule import MOMENTUM_STEPS, Gain

MAX_DIVISOR = 16
"""Largest divisor. With 32, fine-tuning with AdamW on 32 nodes ended 2 % above one machine, and extra samples removed
only half of that (`benchmarks/speed_up/many.py`)."""
WORTH_A_CHANGE = 1.04
"""A part replaces the present one, or a larger one, only if the run advances so many times as fast with it."""
ACCUMULATED_SIMILARITY = 0.5
"""For estimates before a run: a typical similarity of steps that are large enough to be accumulated."""
LAGGING = 1.5
"""If exchanges are so many times as rare as a node wants them, its link sets their pace."""
BISECTIONS = 9
"""They find the divisor of a script with fixed steps to within 1 %."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Offer:
    """How a script's steps can be divided."""

    whole: int
    """A: the script's own accumulation."""
    part: int
    """The micro-batches in its present steps."""
    optimizer_time: float = 0.0
    """The time of an optimizer step, divided by that of A micro-batches."""
    has_fixed_steps: bool = False
    """Whether the script cannot make more steps than on one machine."""

    def parts(self) -> list[int]:
        """Return the parts that are worth a look, the largest first."""
        parts = {math.ceil(self.whole / divisor) for divisor in range(1, MAX_DIVISOR + 1)}
        return sorted(parts, reverse=True)


def best_part(offer: Offer, situation: Situation, estimates: Estimates, interval: float) -> int:
    """Return the micro-batches that a node's steps should have.

    interval: the steps that the node wants between two exchanges at present.
    """
    # On a slow link, dividing could only win by its higher ceiling, which holds for models that stay close.
    is_slow_link = 2 * estimates.interval.link_steps >= MOMENTUM_STEPS[1]
    if situation.nodes == 1 or situation.ruled_out or is_slow_link:
        return offer.whole
    link_steps = estimates.interval.steps if estimates.interval.steps > LAGGING * interval else 0.0

    def speed(part: int) -> float:
        divisor = offer.whole / part
        shorter = (offer.part / offer.whole + offer.optimizer_time) / (1 / divisor + offer.optimizer_time)
        then = replace(situation, divisor=divisor, cost=situation.cost * shorter)
        steps = max(best_interval(then, estimates), link_steps * shorter)
        steps = max(steps, estimates.interval.link_steps * divisor)
        # Dividing keeps the script's own batch, so a larger batch is judged by the more cautious similarity.
        return speed_at(then, estimates, steps, by_changes=True) / (1 + divisor * offer.optimizer_time)

    speeds = {part: speed(part) for part in offer.parts()}
    good = [part for part in speeds if WORTH_A_CHANGE * speeds[part] >= max(speeds.values())]
    # Dividing is a risk to the loss, so a part stays only while it is faster than whole steps at all.
    return offer.part if offer.part in good and speeds[offer.part] > speeds[offer.whole] else good[0]


def divisor_that_keeps_up(wanted: float, run_speed: Callable[[float], float]) -> float:
    """Return the largest divisor up to `wanted` with which a script's steps do not get ahead of the run; at least 1.

    run_speed: returns for a divisor how many steps the run advances while this node computes a whole one.
    """
    if run_speed(wanted) >= wanted:
        return wanted
    low, high = 1.0, wanted
    for _ in range(BISECTIONS):
        middle = math.sqrt(low * high)
        if run_speed(middle) >= middle:
            low = middle
        else:
            high = middle
    return low


class Expected(NamedTuple):
    """What to expect of a run that may divide its steps."""

    speed_up: float
    divisor: float
    interval_steps: float
    """Whole steps between two exchanges."""


def expected(
    nodes: int, accumulation: int, interval: float, link_steps: float, similarity: float = ACCUMULATED_SIMILARITY
) -> Expected:
    """Return a rough estimate for equal machines before a run, for a script with so many micro-batches in a step.

    interval: the fewest steps between two exchanges that the options allow.
    link_steps: the whole steps that the link needs for an exchange.
    """
    # In the divided cells of `benchmarks/rates`, the gradients have about the square of the changes' similarity.
    noise, choices = 1 - similarity**2, []
    for part in Offer(whole=accumulation, part=accumulation).parts():
        divisor = accumulation / part
        steps = max(1.0, interval, link_steps * divisor)
        # Only the run will show how far its steps move the weights.
        gain = Gain.of(nodes, nodes, similarity, steps, divisor=divisor, noise=noise, ceiling=MAX_GAIN)
        choices.append(Expected(gain.speed_up, divisor, steps / divisor))
    return next(one for one in choices if WORTH_A_CHANGE * one.speed_up >= max(choices).speed_up)


def moment_ratio(divisor: float, noise: float) -> float:
    """Return the second moment of a part's gradient, divided by a whole step's. noise: `Estimates.noise`."""
    return 1 + (divisor - 1) * noise


class SecondMoments:
    """Follows the size of one optimizer's second moments, relative to those that whole steps would have given it.

    Adam divides its step by their root, so the learning rate must make up for that root. After a change of the divisor,
    the moments take as long to follow as their memory lasts, which is a thousand steps by default.
    """

    def __init__(self, memory: float, steps: float = 0, size: float = 1.0) -> None:
        """Begin after so many steps, with moments of this size.

        memory: the part of the moments that a step keeps, as Adam's second beta.
        """
        self.size = size
        self._memory = memory
        self._weight = 1 - math.pow(memory, steps)
        self._sum = size * self._weight

    def step(self, ratio: float, clipped: float = 0.0) -> float:
        """Add a step, and return the factor on its learning rate.

        ratio: the second moment of this step's gradient, divided by that of a whole step's.
        clipped: the part of the steps whose gradient the script clips. Clipping shrinks the gradient in place of the
            moments, and does so at once.
        """
        self._sum += (1 - self._memory) * (ratio - self._sum)
        self._weight += (1 - self._memory) * (1 - self._weight)
        self.size = math.pow(self._sum / self._weight, 1 - clipped)
        return math.sqrt(math.pow(ratio, clipped) * self.size)
