"""Compute by how much n nodes can raise the learning rate that suits the same script on one machine.

One step of one node moves the mean of n models by only 1/n of the step. The *gain* makes up for that. It is AdaScale's
(Johnson et al. 2020, arXiv 2007.05105), lies between 1 and n, and is large where the gradients are mostly noise:

    gain     = n / (1 + (m / k - 1) * c + (n - 1) * o)     factor on the script's learning rate, for each sample
    weight   = gain / n                                    what a sample counts toward schedule, epoch and end
    speed-up = gain * m / n                                over the fastest machine

c is the *similarity*: the mean cosine between two nodes' gradients. m is the number of machines in units of the fastest
one; a node whose batch is smaller than the run's reference batch counts as a slower one. Each node computes 1/k of a
step's micro-batches (`division.py`). o is the *oscillation*, which is 0 unless the learning rate is near the highest
that the model tolerates. The gain stays below a *ceiling*, which gives the warm-up, and keeps the models close to each
other (`instability.py`). `docs/internals/gain.md` has the whole rule.

While a slow node computes one gradient, the fastest node makes t steps. What its step shares with theirs is then
applied already, and would overshoot, so the slow node lowers its learning rate.

When exchanges are rare, the gain is lower, and it comes from *outer momentum* b on each node's own progress
(`daemon/gain/outer_momentum.py`):

    gain = (factor on the learning rate) / (1 - b)

In a long run, outer momentum also takes over a part of the factor on fast links, which allows a higher gain
(`smoothing.py`).

If an optimizer rules out one of these two parts, the other gives all of the gain. If it rules out both, the gain is 1.
"""

from __future__ import annotations

import enum
import math
from dataclasses import dataclass, replace
from typing import NamedTuple

from adpsgd_node.core.gain.instability import SAFE_GAIN

ABOVE_SAFE = 0.5
"""The part of the gain above `SAFE_GAIN` that whole steps use, as the models of many nodes mix slowly."""
INTERVAL_COST = 0.4
"""How much of the speed-up many nodes give up when exchanges are rare; see `Gain.of`. Chosen by `benchmarks/rates`."""
COST_WITHOUT_MOMENTUM = 0.52
"""The same for any number of nodes, if the script's optimizers rule out outer momentum."""
DIVIDED_LOSS = 0.05
"""What each further part of a divided step costs, as a similarity, if the gradients are mere noise."""
FREQUENT_STEPS = 2.0
"""Steps between two exchanges up to which the models do not drift apart enough to matter."""
COOL_DOWN = 0.1
"""The last part of a run, in which the factor on the rate falls to 1; see `Gain.rate_factor`."""
MOMENTUM_STEPS = (4.0, 16.0)
"""Steps between two exchanges from which outer momentum gives a part of the gain, and from which it gives all."""
MAX_MOMENTUM = 0.7
"""With a larger outer momentum, short runs ended with a higher loss."""
TYPICAL_SIMILARITY = 0.1
"""For estimates before a run. With it, two equal nodes have a gain of 1.8, and four of 3.1."""


class OuterRule(NamedTuple):
    """What the daemon's outer steps do (`daemon/gain/outer_momentum.py`)."""

    momentum: float = 0.0
    """b: over time, outer steps multiply the effect of the script's steps by 1 / (1 - b). With 0, there are none."""
    decay: float = 0.0
    """The part of its buffer that an outer step keeps for the later ones."""


@dataclass(frozen=True, slots=True)
class Gain:
    """The factor on the learning rate, and what follows from it."""

    factor: float = 1.0
    nodes: int = 1
    """n: the nodes that average their models; 1 if this node averages with none."""
    machines: float = 1.0
    """m: their optimizer steps a second, divided by those of the fastest one. With n = 1, those of all nodes. A step
    with a smaller batch than the reference counts in proportion."""
    outer_part: float = 0.0
    """How much of the factor comes from outer momentum and not from the rate: from 0 to 1, as an exponent."""
    last_factor: float = 1.0
    """The value to which the factor falls at the run's end."""
    staleness: float = 0.0
    """(t - 1) * c, with the similarity of the changes. It lowers this node's learning rate, and its `own_weight`."""
    smoothing: float = 1.0
    """F: the factor that outer momentum takes over from the rate, besides the one that `outer_part` gives."""
    renewal: float = 1.0
    """An outer step applies this part of 1 - b of its buffer. A smaller value gives a longer memory."""
    arriving: float = 1.0
    """The part of the factor that reaches the model at present. It is below 1 while the buffer of smoothing fills."""
    credit: float = 0.0
    """What a sample counts beyond the factor's share, or below it if negative; see `repeats.py`."""

    @classmethod
    def of(
        cls,
        nodes: int,
        machines: float,
        similarity: float,
        interval_steps: float = 1.0,
        *,
        oscillation: float = 0.0,
        trust: float = 1.0,
        outer_momentum: bool = True,
        divisor: float = 1.0,
        noise: float = 1.0,
        ceiling: float = SAFE_GAIN,
        above_safe: float = ABOVE_SAFE,
    ) -> Gain:
        """Return the gain.

        interval_steps: h, the steps of a node between two exchanges of the same parameters.
        trust: the part of the gain above 1 that is used.
        outer_momentum: whether the script's optimizers allow outer momentum.
        divisor: k. noise: the part of a whole step's squared gradient that is noise.
        ceiling: the largest factor that the node's own steps allow; see `Ceiling`.
        above_safe: the part of the factor above `SAFE_GAIN` that whole steps use.
        """
        if nodes == 1:
            return cls(machines=machines)
        # A model differs from the mean of n by the part 1 - 1 / n of its own steps, so few nodes drift apart less.
        spread, whole_steps = 1 - 1 / nodes, interval_steps / divisor
        outer_part, batches = outer_part_at(whole_steps), max(1.0, machines / divisor)
        # The parts of a divided step are computed at models that noise has moved apart. At worst, as between rare
        # exchanges, they are worth as much as the samples of a larger batch.
        lost = max(DIVIDED_LOSS * spread * interval_steps * noise, outer_part_at(interval_steps) * similarity)
        shared = (batches - 1) * similarity + (machines - batches) * min(similarity, lost)
        # Over the many steps between rare exchanges, changes partly undo each other at any learning rate.
        speed_up = machines / (1 + shared + (nodes - 1) * oscillation * (1 - outer_part))
        # Noise that is averaged late is not harmless. Without outer momentum, few nodes have no margin for that either.
        cost = INTERVAL_COST * spread if outer_momentum else COST_WITHOUT_MOMENTUM
        cost *= math.log(max(1.0, whole_steps / FREQUENT_STEPS))
        factor = min(speed_up, 1 + (speed_up - 1) / (1 + cost)) * nodes / machines
        if divisor > 1:
            # Models that drift apart have less similar gradients. If a low similarity excused that drift, a high gain
            # would raise itself and lengthen the interval, and the models would drift further.
            with_all_lost = nodes / (1 + (batches - 1) * similarity + (machines - batches) * lost)
            factor = min(factor, max(SAFE_GAIN, with_all_lost))
        # A factor below n / m would not make up for the slower nodes, which dilute the steps of the fastest.
        factor = min(factor, max(ceiling, min(SAFE_GAIN, nodes / machines)))
        if divisor == 1 and factor > SAFE_GAIN:
            factor = SAFE_GAIN + above_safe * (factor - SAFE_GAIN)
        return cls(1 + trust * max(0.0, factor - 1), nodes, machines, outer_part)

    def rate_factor(self, done: float) -> float:
        """Return the factor on the script's learning rate when the part `done` of the run is trained."""
        return self._cooled(done) * (1 - self.momentum(done)) * self._fresh

    def momentum(self, done: float) -> float:
        """Return the outer momentum b, which multiplies the effect of the script's steps by 1 / (1 - b)."""
        for_rare_exchanges = min(MAX_MOMENTUM, 1 - math.pow(self._cooled(done), -self.outer_part))
        smoothing = 1 + (self.smoothing - 1) * _before_cool_down(done)
        return for_rare_exchanges + (1 - for_rare_exchanges) * (1 - 1 / smoothing)

    def outer_rule(self, done: float) -> OuterRule:
        """Return the outer momentum with its decay. Both fall in the cool-down, so that the buffer empties."""
        momentum = self.momentum(done)
        return OuterRule(momentum, momentum + (1 - momentum) * (1 - self.renewal))

    def _cooled(self, done: float) -> float:
        """Return the factor that rate and momentum have together when the part `done` of the run is trained.

        The raised rate gives the mean of the models as much noise as one machine's model has. Toward the end, removing
        that noise lowers the loss more than further progress does, so the factor falls to 1 while the weight stays.
        """
        return self.last_factor + (self.factor - self.last_factor) * _before_cool_down(done)

    @property
    def weight(self) -> float:
        """What a sample counts toward the run's progress: from 1/n to 1.

        The run never advances more slowly than its fastest machine would alone, so a sample counts at least 1/m. That
        is also the weight if the nodes do not average, as they then learn no more than the fastest of them.
        """
        share = max(self.arriving * self.factor / max(self.nodes, self.machines), 1 / self.machines)
        return min(1.0, share + self.credit)

    @property
    def own_weight(self) -> float:
        """What a sample of this node counts. A step with a lowered learning rate learns as much less."""
        return self.weight * self._fresh

    @property
    def _fresh(self) -> float:
        # Between rare exchanges, a node's gradients are those of its own model, and so not stale.
        return 1 / (1 + self.staleness * (1 - self.outer_part))

    @property
    def speed_up(self) -> float:
        """How many times as fast as its fastest machine the run advances."""
        return self.weight * self.machines


def _before_cool_down(done: float) -> float:
    """Return 1 until the cool-down begins, and then a value that falls to 0 at the run's end."""
    return min(1.0, max(0.0, 1 - done) / COOL_DOWN)


def outer_part_at(interval_steps: float) -> float:
    """Return `Gain.outer_part` for so many steps between two exchanges."""
    first, last = MOMENTUM_STEPS
    return min(1.0, math.log(max(1.0, interval_steps / first)) / math.log(last / first))


class RuledOut(enum.IntFlag):
    """The parts of the gain that do not work with a script's optimizers."""

    NOTHING = 0
    RATE = 1
    """A higher learning rate does not give a step that is longer by the same factor."""
    OUTER_MOMENTUM = 2
    """The optimizer would counteract or amplify outer steps."""
    BOTH = 3


def limited(gain: Gain, ruled_out: RuledOut) -> Gain:
    """Return the gain that remains without the parts that are ruled out."""
    match ruled_out:
        case RuledOut.RATE:
            return replace(gain, factor=min(gain.factor, 1 / (1 - MAX_MOMENTUM)), outer_part=1.0)
        case RuledOut.OUTER_MOMENTUM:
            return replace(gain, outer_part=0.0)
        case RuledOut.BOTH:
            return replace(gain, factor=min(gain.factor, 1.0), outer_part=0.0, staleness=0.0)
    return gain
