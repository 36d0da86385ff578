"""Choose how many steps lie between two exchanges of a node, so that the run ends soonest.

An exchange takes time from the script, and a longer interval lowers the gain. With an interval of h steps, the run
advances at

    (speed-up of the gain at h) / (1 + cost / h)

where the cost is the script's time for one exchange, in steps. `best_interval` takes the longest h that is about as
good as the best one, as that sends the fewest bytes. It goes beyond `USUAL_LONGEST` only as far as that saves time,
which it does where an exchange costs several steps. An interval counts the exchanges of both roles.
"""

from __future__ import annotations

import functools
import math
from dataclasses import dataclass

from adpsgd_node.core.exchange.encoding import SMALL_ELEMENTS
from adpsgd_node.core.gain.estimates import Estimates
from adpsgd_node.core.gain.rule import MOMENTUM_STEPS, Gain, RuledOut

INTERVALS = (1.0, 1.2, 1.5, 2.0, 2.5, 3.0, 4.0, 5.0, 6.0, 8.0, 10.0, 13.0, 16.0, 20.0, 30.0, 50.0, 80.0, 130.0, 200.0)
"""The intervals among which the rule chooses, in steps. At 1, each step starts an exchange even if the node has just
answered one, so 1.2 already sends less than half of the bytes. The last is the longest at which the table `rare` of
`benchmarks/rates` checks the loss."""
USUAL_LONGEST = 20.0
"""The longest interval that is chosen only to save bytes."""
ABOUT_EQUAL = 0.97
"""An interval is about as good as the best one if the run advances at this part of the speed."""
SIMILARITY_GROWTH = 1 / 3
"""For a similarity c, c / (1 - c) grows with about this power of the interval, as the noise of many steps partly
cancels. Measured with `benchmarks/rates`."""
BYTE_BUDGET = 0.25
"""Bytes for each parameter and step that a model of more than `SMALL_ELEMENTS` sends beyond the local network."""
WITH_DIVIDED_BUDGET = 0.95
"""Rare exchanges cost divided steps much more than whole ones. So unless the link is metered, the budget lengthens
their interval only as far as the run keeps this part of its speed."""
ABOUT_EQUAL_DIVIDED = 0.99
"""Takes the place of `ABOUT_EQUAL` for divided steps, which come so close to DDP that each percent counts. With other
optimizers than Adam, it also holds within the budget: a longer interval raises the loss by about half a percent, for
which Muon has no margin."""
WARM_UP_STEPS = 100
"""The gain grows in about so many steps. A rate that becomes too high then must be noticed at once."""
EARLY_PART = 1 / 25
"""An interval is at most this part of the steps so far. The gain's estimates then have many exchanges to form, and a
short run has frequent exchanges to its end."""
GROWTH = 2.0
"""An interval is at most so many times the measured one. After a sudden long pause, peers would take the node for one
that no longer averages."""
BACK_OFF_COST = 0.03
"""While the gain backs off, exchanges are as frequent as this part of the script's time allows."""


@dataclass(frozen=True, kw_only=True)
class Link:
    """What a node's exchanges cost, and what they may cost."""

    cost: float = 0.0
    """The time that the script loses for one exchange of the whole model, in steps."""
    steps: float = 0.0
    """Steps that this node has made together with other nodes."""
    elements: int = 0
    """Number of values in the model."""
    value_bytes: float = 1.0
    """The fewest bytes for each value that an exchange sends beyond the local network, as a mean over the peers."""
    metered: bool = False
    """Whether the budget of bytes holds for divided steps, whatever it costs."""
    fixed_interval: float = 0.0
    """The steps between two exchanges if the node may not choose them; otherwise 0."""


@dataclass(frozen=True, kw_only=True)
class Situation(Link):
    """What the choice of the interval depends on, apart from the gain's estimates."""

    nodes: int
    machines: float
    """n and m of the gain."""
    ruled_out: RuledOut = RuledOut.NOTHING
    divisor: float = 1.0
    """k: this node's steps have 1/k of the script's micro-batches."""
    has_fixed_steps: bool = False
    """Whether k must fall if the speed-up falls below it; see `core/gain/division.py`."""


def best_interval(situation: Situation, estimates: Estimates) -> float:
    """Return the steps that should lie between two exchanges of the same parameters: from 1 to 200."""
    if situation.fixed_interval:
        return situation.fixed_interval
    by_budget = shortest_interval(situation.elements, situation.value_bytes)
    shortest = by_budget if situation.divisor == 1 or situation.metered else INTERVALS[0]
    longest = max(shortest, _longest(situation, estimates))
    speeds = {steps: speed_at(situation, estimates, steps) for steps in INTERVALS if shortest <= steps <= longest}
    best = max(speeds.values())

    def is_good(steps: float) -> bool:
        if situation.divisor == 1:
            return speeds[steps] >= best * ABOUT_EQUAL
        is_for_budget = steps <= by_budget and estimates.like_adam
        return speeds[steps] >= best * (WITH_DIVIDED_BUDGET if is_for_budget else ABOUT_EQUAL_DIVIDED)

    fastest = max(speeds, key=speeds.__getitem__)
    return max(steps for steps in speeds if is_good(steps) and steps <= max(fastest, USUAL_LONGEST))


def shortest_interval(elements: int, value_bytes: float) -> float:
    """Return the shortest interval that a node chooses for a model of so many values, each sent in so many bytes."""
    least = min(1.0, value_bytes) / BYTE_BUDGET if elements > SMALL_ELEMENTS else 0.0
    return min(INTERVALS, key=lambda steps: abs(steps - least))


def similarity_at(similarity: float, factor: float) -> float:
    """Return the similarity to expect if the interval is multiplied by `factor`."""
    shared = similarity * math.pow(factor, SIMILARITY_GROWTH)
    return shared / (shared + 1 - similarity)


def speed_at(situation: Situation, estimates: Estimates, steps: float, *, by_changes: bool = False) -> float:
    """Return how many times as fast as one machine the run would advance with an interval of so many steps.

    by_changes: take the similarity of the changes for c, even if that of the gradients is known.
    """
    speed_up = _speed_up_at(situation, estimates, steps, situation.divisor, by_changes=by_changes)
    if situation.has_fixed_steps and speed_up < situation.divisor:
        # The node would then take larger parts, which lowers the speed-up once more.
        speed_up = _speed_up_at(situation, estimates, steps, speed_up, by_changes=by_changes)
    return speed_up / (1 + situation.cost / steps)


def _speed_up_at(
    situation: Situation, estimates: Estimates, steps: float, divisor: float, *, by_changes: bool
) -> float:
    similarity = similarity_at(estimates.similarity.value, steps / estimates.interval.steps)
    of = functools.partial(Gain.of, situation.nodes, situation.machines, divisor=divisor, noise=estimates.noise)
    signals = estimates.signals(similarity, steps, divisor)[: 2 if estimates.has_gradients and not by_changes else 1]
    gain = max((of(alike, steps, ceiling=ceiling) for alike, ceiling in signals), key=lambda gain: gain.speed_up)
    if not (by_changes or situation.ruled_out):
        gain = estimates.with_smoothing(gain, steps, divisor)
    return gain.speed_up


def _longest(situation: Situation, estimates: Estimates) -> float:
    """Return the longest interval with which the gain works: exchanges are also its measurements."""
    if situation.nodes == 1 or situation.steps < WARM_UP_STEPS:  # the gain begins only once the node has averaged
        return INTERVALS[0]
    longest = min(EARLY_PART * situation.steps, GROWTH * estimates.interval.steps)
    if RuledOut.OUTER_MOMENTUM in situation.ruled_out:  # with a raised rate alone, rare exchanges raise the loss
        longest = min(longest, MOMENTUM_STEPS[0])
    if estimates.backs_off:
        longest = min(longest, situation.cost / BACK_OFF_COST)
    return longest
