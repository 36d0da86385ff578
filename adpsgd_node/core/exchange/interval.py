"""Choose how many steps lie between two exchanges of a node, so that the run ends soonest.

An exchange takes time from the script, and a longer interval lowers the gain (`core/gain.py`). With an interval of h
steps, the run advances at

    (speed-up of the gain at h) / (1 + cost / h)

where the cost is the script's time for one exchange, in steps. `best_interval` takes the longest h that is about as
good as the best one, as that sends the fewest bytes. `ScriptCost` measures the cost, and `Countdown` turns the interval
into the steps at which a node starts exchanges. An interval counts the exchanges of both roles.
"""

from __future__ import annotations

import functools
import math
import random
from dataclasses import dataclass

from adpsgd_node.core.exchange.encoding import SMALL_ELEMENTS
from adpsgd_node.core.gain import MOMENTUM_STEPS, SAFE_DIVIDED_GAIN, Estimates, Gain
from adpsgd_node.core.gain_limit import RuledOut

INTERVALS = (1.0, 1.5, 2.0, 2.5, 3.0, 4.0, 5.0, 6.0, 8.0, 10.0, 13.0, 16.0, 20.0)
"""The intervals among which the rule chooses, in steps."""
ABOUT_EQUAL = 0.99
"""An interval is about as good as the best one if the run advances at this part of the speed."""
SIMILARITY_GROWTH = 1 / 3
"""For a similarity c, c / (1 - c) grows with about this power of the interval, as the noise of many steps partly
cancels. Measured with `benchmarks/rates`."""
ABOVE_CEILING = 0.25
"""For many nodes, a choice whose gain is x times the ceiling counts as x to this power times slower."""
BYTE_BUDGET = 0.25
"""Bytes for each parameter and step that a model of more than `SMALL_ELEMENTS` sends beyond the local network."""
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

MEASURED_S = 2.0
MEASURED_EXCHANGES = 2
"""One measurement of the cost covers at least so much time, and so many exchanges."""
KEPT = 0.7
"""Weight of a measurement of the cost, relative to the next one."""
COLD_CACHES = 1.5
"""The cost of the node's work, relative to the time that the script measurably loses. That work also displaces the
script's data from the processor's caches. The value is an estimate from the scripts of `benchmarks/speed_up/computing`:
a daemon that took 11 % of its core cost its script 17 % of the steps."""
LARGEST_LOSS = 0.9
"""At most this part of the script's time counts as lost, so that the cost stays finite."""

MAX_ANSWERS = 8
"""Answered exchanges that may put off a node's own next one. With a limit, every edge of the topology stays in use."""
ANSWER_JITTER = 0.3
"""An answer counts for up to so much more or less than an interval, or two nodes would keep calling at once."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Situation:
    """What the choice of the interval depends on, apart from the gain's estimates."""

    nodes: int
    machines: float
    """n and m of the gain."""
    cost: float
    """The time that the script loses for one exchange of the whole model, in steps."""
    steps: float
    """Steps that this node has made beside other nodes."""
    elements: int = 0
    """Number of values in the model."""
    value_bytes: float = 1.0
    """The fewest bytes for each value that an exchange sends beyond the local network, as a mean over the peers."""
    metered: bool = False
    """Whether the budget of bytes also holds for divided steps."""
    ruled_out: RuledOut = RuledOut.NOTHING
    divisor: float = 1.0
    """k: this node's steps have 1/k of the script's micro-batches (`core/division.py`)."""


def best_interval(situation: Situation, estimates: Estimates) -> float:
    """Return the steps that should lie between two exchanges of the same parameters: from 1 to 20."""
    # Rare exchanges cost divided steps much more than whole ones, so by default only time limits them there.
    has_budget = situation.divisor == 1 or situation.metered
    shortest = shortest_interval(situation.elements, situation.value_bytes) if has_budget else INTERVALS[0]
    longest = max(shortest, _longest(situation, estimates))
    speeds = {steps: speed_at(situation, estimates, steps) for steps in INTERVALS if shortest <= steps <= longest}
    good = ABOUT_EQUAL * max(speeds.values())
    return max(steps for steps, speed in speeds.items() if speed >= good)


def shortest_interval(elements: int, value_bytes: float) -> float:
    """Return the shortest interval that a node chooses for a model of so many values, each sent in so many bytes."""
    least = min(1.0, value_bytes) / BYTE_BUDGET if elements > SMALL_ELEMENTS else 0.0
    return min(INTERVALS, key=lambda steps: abs(steps - least))


def similarity_at(similarity: float, factor: float) -> float:
    """Return the similarity to expect if the interval is multiplied by `factor`."""
    shared = similarity * math.pow(factor, SIMILARITY_GROWTH)
    return shared / (shared + 1 - similarity)


def speed_at(situation: Situation, estimates: Estimates, steps: float) -> float:
    """Return how many times as fast as one machine the run would advance with an interval of so many steps."""
    similarity = similarity_at(estimates.similarity.value, steps / estimates.interval.steps)
    of = functools.partial(Gain.of, situation.nodes, situation.machines, similarity)
    gain = estimates.bounded(of, steps, situation.divisor)
    # A low ceiling does not lower the gain below the safe one, so all choices may promise the same speed. But those
    # that let the models drift further apart raise the loss.
    ceiling = estimates.ceiling.at(steps, situation.divisor) if situation.nodes > SAFE_DIVIDED_GAIN else math.inf
    return gain.speed_up * math.pow(min(1.0, ceiling / gain.factor), ABOVE_CEILING) / (1 + situation.cost / steps)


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


@dataclass(frozen=True, slots=True, kw_only=True)
class Spent:
    """Running totals of one node."""

    seconds: float
    lost_s: float
    """The part of `seconds` that the script has lost to exchanges."""
    steps: float
    exchanges: float


class ScriptCost:
    """One node's estimate of the time that its script loses for one exchange."""

    def __init__(self) -> None:
        self.steps = 0.0
        """The estimate, in steps; 0 before the first measurement."""
        self._last: Spent | None = None
        self._weight = 0.0

    def restart(self) -> None:
        """Drop the running measurement, as the script has stopped or begun to make steps."""
        self._last = None

    def update(self, spent: Spent) -> None:
        """Record the present totals."""
        last = self._last = self._last or spent
        seconds, steps = spent.seconds - last.seconds, spent.steps - last.steps
        exchanges = spent.exchanges - last.exchanges
        if seconds < MEASURED_S or exchanges < MEASURED_EXCHANGES or not steps:
            return
        lost = min(LARGEST_LOSS, (spent.lost_s - last.lost_s) / seconds)
        self._last, self._weight = spent, KEPT * self._weight + 1
        self.steps += (COLD_CACHES * lost / (1 - lost) * steps / exchanges - self.steps) / self._weight


class Countdown:
    """Counts down the steps to the next exchange that one node starts."""

    def __init__(self, rng: random.Random) -> None:
        self.interval = 1.0
        """Steps from one exchange to the next, at least 1."""
        self._rng = rng
        self._left = 1.0
        """Intervals until the next exchange is due."""
        self._answers = 0

    @property
    def steps_left(self) -> int:
        """Steps until the next exchange is due, at least 1."""
        return max(1, math.ceil(round(self._left * self.interval, 6)))

    def stepped(self, steps: float) -> int:
        """Count these steps, and return how many exchanges have become due."""
        self._left -= steps / self.interval
        due = max(0, math.floor(1 - round(self._left, 9)))  # without rounding, ten tenths would be less than one
        self._left += due
        if due:
            self._answers = 0
        return due

    def answered(self) -> None:
        """Put off the next exchange by about an interval, as a peer has started one.

        At an interval of one step, exchanges are needed as often as possible, so each step starts one regardless.
        """
        if self.interval > 1 and self._answers < MAX_ANSWERS:
            self._answers += 1
            self._left += 1 + self._rng.uniform(-ANSWER_JITTER, ANSWER_JITTER)
