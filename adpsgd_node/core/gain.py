"""Compute by how much n nodes can raise the learning rate that suits the same script on one machine.

One step of one node moves the mean of n models by only 1/n of the step. There are two ways to make up for that.

`Gain` is AdaScale (Johnson et al. 2020, arXiv 2007.05105) with a signal from gossip. The *gain* lies between 1 and n,
and is large where the gradients are mostly noise:

    gain     = n / (1 + (m - 1) * c + (n - 1) * o)     factor on the script's learning rate
    weight   = gain / n                                what a sample counts toward schedule, epoch and end
    speed-up = gain * m / n                            over the fastest machine

c is the *similarity* of the nodes' steps: the mean cosine between what two partners' own steps have changed since
their last exchanges. m is the number of machines in units of the fastest one; a node whose batch is smaller than the
run's reference batch counts as a slower one. o is the *oscillation*, which is 0 unless the rate is near the highest
that the model tolerates (`core/instability.py`). `docs/internals/decisions/0016-adascale.md` has reasons and limits.

While a slow node computes one gradient, the fastest node makes t steps. What that gradient shares with the others' is
then applied already, and would overshoot, so the slow node divides its rate by 1 + (t - 1) * c.

When exchanges are rare, the models drift apart in between, and faster at a higher rate. The gain is then lower, and it
comes from *outer momentum* b on each node's own progress (`daemon/gain/outer_momentum.py`):

    gain = (factor on the rate) / (1 - b)

If each node computes only 1/k of a step's micro-batches (`core/division.py`), the ideal gain has m / k in place of m.
It remains a factor for each sample, so a step has 1/k of it. A part of what dividing would save is *lost*, as the
gradients are taken at models that differ; see `divided`.

`rate_scale` depends only on n and the kind of optimizer. n nodes tolerate the learning rate of a batch n times as
large: with SGD n times that of one node (Goyal et al. 2017, arXiv 1706.02677), up to a limit. That limit, and the
factors for Adam and similar optimizers, were measured on a small language model. A high rate hurts early and helps
late, so this factor grows gradually (`grown`).
"""

from __future__ import annotations

import enum
import functools
import itertools
import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace

from adpsgd_node.core.instability import MAX_GAIN, SAFE_GAIN, Ceiling, Oscillation, Stride, Trust, adaptation
from adpsgd_node.core.run.progress import ProgressEntry, Speeds
from adpsgd_node.ids import NodeId

ABOVE_SAFE = 0.8
"""The part of the gain above `SAFE_GAIN` that whole steps use. With all of it, SGD at a low rate on 32 replicas ended
1.3 % above one machine (`benchmarks/rates`)."""
MAX_PULL = 0.1
"""The most that a peer's own value moves the similarity in one exchange, as that value cannot be checked."""
INTERVAL_ADAPTATION = 0.1
"""Least part of the way by which the mean interval between exchanges moves toward the latest one."""
SPEED_ADAPTATION = 0.1
SPEED_ADAPTATION_PER_STEP = 0.001
"""Parts of the way by which `MeanSpeed` falls toward the measured one: for each exchange, and for each own step."""
DRIFT_COST = 0.4
"""How much of the speed-up many nodes give up when exchanges are rare; see `Gain.of`. Chosen by `benchmarks/rates`."""
ADDED_REACH = 0.04
"""Part of the weights' size by which the gain may add to a model's random walk between two exchanges. Without this
limit, Muon at its best rate ended 4 to 5 % above one machine (`benchmarks/rates`)."""
FREQUENT_STEPS = 2.0
"""Steps between two exchanges up to which the models do not drift apart enough to matter."""
COOL_DOWN = 0.1
"""The last part of a run, in which the factor on the rate falls to 1; see `Gain.rate_factor`."""
MOMENTUM_STEPS = (4.0, 16.0)
"""Steps between two exchanges from which outer momentum gives a part of the gain, and from which it gives all."""
MAX_MOMENTUM = 0.7
"""With a larger outer momentum, short runs ended with a higher loss."""
BACK_OFF = 0.25
"""The gain counts as backing off if the oscillation is above this value, or the trust so much below 1."""
TYPICAL_SIMILARITY = 0.1
"""For estimates before a run: the value that about gives the speed-ups in docs/reference/performance.md."""
LATELY_S = 2.0
LATELY_INTERVALS = 4.0
"""A node takes part in the averaging for so many seconds, or so many of its usual intervals, after an exchange."""
MAX_COORDINATES = 4096
"""Parameters on which the nodes compare their steps. The cosine of so many has a sampling error of about 0.02."""
DIVIDED_LOSS = 0.5
DIVIDED_DRIFT = 0.55
"""How much of its saving dividing loses if the steps are mere noise: with an exchange in each step, and for each
further step between two exchanges. Chosen by `benchmarks/rates`."""
CLOSE_LOSS = 0.85
"""Below the ceiling, few nodes lose less than `DIVIDED_LOSS`: this value times the squared spread of their models."""
DIVIDED_WARM_UP = 0.06
DIVIDED_WARM_UP_STEPS = 300
"""What dividing adds to the gain grows in this part of the run, or in so many steps of a node if that is sooner."""
SAFE_DIVIDED_GAIN = 4.0
"""Up to this gain, dividing may exceed the ceiling, which is very low for weights that begin near 0."""
LEAST_BATCH = 1e-6
"""The smallest part of the reference batch that a node reports for its steps."""
MOMENTUM_SPAN = 19.0
"""The usual momentum of 0.9 lowers the variance of a step as the mean of so many gradients would."""

MEASURED = ((1, 1.0), (2, 2.0), (8, 4.0))
"""Number of nodes, and a factor that suits AdamW both from scratch and in fine-tuning. No larger one does for more
nodes."""
MAX_SGD_FACTOR = 4.0
"""Largest factor for SGD. With a factor of 8 on eight nodes, training from scratch diverged."""
RAMP_PART = 0.2
RAMP_STEPS = 500
"""A factor grows from 1 to its full size in this part of the run, or in so many steps of a node if that is sooner."""


class Mode(enum.IntEnum):
    """Whether a run uses the gain. If nodes differ, the larger value applies."""

    OFF = 0
    """It does not. A run that began under version 0.3.0 or earlier has no value, which is read as this one."""
    ON = 1
    ENDED = 2
    """It did until a node of such a version joined. Gain and weight are 1 from then on."""


@dataclass(frozen=True, slots=True)
class GainSignal:
    """What each side of an exchange tells the other for the gain."""

    change: bytes = b""
    """What the node's own steps have changed, as one int8 for each compared parameter; empty: nothing to compare."""
    similarity: float | None = None
    """The node's own estimate of c; None: its run does not use the gain."""
    batch: float | None = None
    """The node's present step as a part of one with the reference batch; None: its version cannot divide steps."""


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
    """(t - 1) * c, which lowers the rate of this node alone. The weight of its samples stays as it is."""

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
        limit: float = SAFE_GAIN,
        reach: float = 0.0,
    ) -> Gain:
        """Return the gain.

        interval_steps: whole steps of a node between two exchanges of the same parameters.
        trust: the part of the gain above 1 that is used.
        outer_momentum: whether the script's optimizers allow outer momentum.
        divisor: k, if dividing the steps loses nothing.
        limit: the largest factor.
        reach: `Ceiling.reach`; 0 if it is not known.
        """
        if nodes == 1:
            return cls(machines=machines)
        outer_part = _outer_part(interval_steps)
        # Only a raised rate makes a node overshoot. Over the many steps between rare exchanges, changes partly undo
        # each other at any rate.
        shared = max(0.0, machines / divisor - 1) * similarity
        speed_up = machines / (1 + shared + (nodes - 1) * oscillation * (1 - outer_part))
        # Between rare exchanges, each model runs at the raised rate alone. Its noise is averaged too late to be
        # harmless, so only a part of the speed-up is safe. A model differs from the mean of n by the part
        # 1 - 1 / n of its drift, so few nodes lose less. A raised rate without outer momentum leaves no such margin.
        drift_cost = DRIFT_COST * (1 - 1 / nodes) if outer_momentum else DRIFT_COST
        drift = drift_cost * math.log(max(1.0, interval_steps / FREQUENT_STEPS))
        factor = min(speed_up, 1 + (speed_up - 1) / (1 + drift)) * nodes / machines
        # Long steps move the models far apart even at a low gain. But a factor below n / m would not make up for the
        # slower nodes, which dilute the steps of the fastest.
        if walk := reach * math.sqrt(max(1.0, interval_steps)):
            factor = min(factor, max(nodes / machines, 1 + ADDED_REACH / walk))
        if divisor == 1 and factor > SAFE_GAIN:
            factor = SAFE_GAIN + ABOVE_SAFE * (factor - SAFE_GAIN)
        return cls(1 + trust * (min(limit, max(1.0, factor)) - 1), nodes, machines, outer_part)

    def rate_factor(self, done: float) -> float:
        """Return the factor on the script's learning rate when the part `done` of the run is trained."""
        # Between rare exchanges, a node's gradients are those of its own model, and so not stale.
        return self._cooled(done) * (1 - self.momentum(done)) / (1 + self.staleness * (1 - self.outer_part))

    def momentum(self, done: float) -> float:
        """Return the outer momentum b, which multiplies the effect of the script's steps by 1 / (1 - b)."""
        return min(MAX_MOMENTUM, 1 - math.pow(self._cooled(done), -self.outer_part))

    def _cooled(self, done: float) -> float:
        """Return the factor that rate and momentum have together when the part `done` of the run is trained.

        The raised rate gives the mean of the models as much noise as one machine's model has. Toward the end, removing
        that noise lowers the loss more than further progress does, so the factor falls to 1 while the weight stays.
        """
        return self.last_factor + (self.factor - self.last_factor) * min(1.0, max(0.0, 1 - done) / COOL_DOWN)

    @property
    def weight(self) -> float:
        """What a sample counts toward the run's progress: from 1/n to 1.

        The run never advances more slowly than its fastest machine would alone, so a sample counts at least 1/m. That
        is also the weight if the nodes do not average, as they then learn no more than the fastest of them.
        """
        return min(1.0, max(self.factor / max(self.nodes, self.machines), 1 / self.machines))

    @property
    def speed_up(self) -> float:
        """How many times as fast as its fastest machine the run advances."""
        return self.weight * self.machines


def _outer_part(interval_steps: float) -> float:
    """Return `Gain.outer_part` for so many steps between two exchanges."""
    first, last = MOMENTUM_STEPS
    return min(1.0, math.log(max(1.0, interval_steps / first)) / math.log(last / first))


class Interval:
    """One node's estimate of its steps between two exchanges of the same parameters."""

    def __init__(self) -> None:
        self.steps = 1.0
        self.link_steps = 0.0
        """The shortest interval that the link allows, in whole steps. Unlike `steps`, it holds for any divisor."""
        self._exchanges = 0

    def lasted(self, whole_steps: float) -> None:
        """Add the duration of an exchange. In that time, a node can start one exchange, and answer another."""
        self._exchanges += 1
        self.link_steps += max(INTERVAL_ADAPTATION, 1 / self._exchanges) * (whole_steps / 2 - self.link_steps)

    def measure(self, steps: int) -> None:
        """Add the latest interval. Long ones move the estimate further, as there are few of them in a run."""
        self.steps += max(INTERVAL_ADAPTATION, adaptation((steps + self.steps) / 2)) * (steps - self.steps)


class Activity:
    """A number that grows while one node takes part in the averaging. All nodes count n from these numbers."""

    def __init__(self) -> None:
        self.count = 0
        self._chunks = self._step = 0
        self._averaged_step = -math.inf
        """The node's step when it last averaged a chunk."""

    def update(self, chunks: int, step: int, interval_steps: float) -> None:
        """Record the chunks that the node has averaged so far, its step, and its usual steps between two exchanges."""
        if chunks != self._chunks:
            self._averaged_step = step
        # Peers cannot tell the usual pause between two rare exchanges from a failure. Only this node knows its
        # interval, so its steps keep the number growing until an exchange is overdue.
        pauses = step != self._step and step - self._averaged_step < LATELY_INTERVALS * interval_steps
        self.count += chunks != self._chunks or pauses
        self._chunks, self._step = chunks, step


class Similarity:
    """One node's estimate of c. It begins at 1, where the gain of equal machines is 1, and so gives a warm-up."""

    def __init__(self, first: float = 1.0) -> None:
        self._mean = first

    @property
    def value(self) -> float:
        """The estimate, from 0 to 1."""
        return max(0.0, self._mean)

    def measure(self, cosine: float, steps: float) -> None:
        """Add the cosine of one exchange. steps: those of this node since it last added one."""
        # Single cosines scatter around c. Cutting them off at 0 before the average would overestimate a small c.
        self._mean += adaptation(steps) * (cosine - self._mean)

    def hear(self, similarity: float) -> None:
        """Move toward a partner's estimate, so that all nodes use about the same gain."""
        self._mean += max(-MAX_PULL, min(MAX_PULL, (similarity - self.value) / 2))


class Noise:
    """One node's estimate of 1 - c for divided steps. Unlike `Similarity`, it holds from the first cosine on."""

    def __init__(self) -> None:
        self.value = 0.5
        self._count = 0
        self._shared = self._own = 0.0

    def measure(self, cosine: float, steps: float, batch: float) -> None:
        """Add the cosine of one exchange, between steps that have the part `batch` of the reference batch."""
        self._count += 1
        part = max(1 / self._count, adaptation(steps))
        self._shared += part * (cosine - self._shared)
        self._own += part * (max(0.0, 1 - cosine) * batch - self._own)
        self.value = self._own / (self._own + self._shared) if self._shared > 0 else 1.0

    @property
    def of_gradient(self) -> float:
        """The part of a whole step's squared gradient that is noise. Momentum hides most of it from the cosines."""
        return MOMENTUM_SPAN * self.value / (1 + (MOMENTUM_SPAN - 1) * self.value)


def moment_ratio(divisor: float, noise: float) -> float:
    """Return the second moment of a part's gradient, divided by a whole step's. noise: `Noise.of_gradient`."""
    return 1 + (divisor - 1) * noise


def warmed_up(done: float, steps: int) -> float:
    """Return how far the warm-up of divided steps is, from 0 to 1, by the run's progress and a node's own steps."""
    return min(1.0, max(done / DIVIDED_WARM_UP, steps / DIVIDED_WARM_UP_STEPS))


def divided(
    whole: Gain, ideal: Gain, noise: float, interval_steps: float, warm: float = 1.0, ceiling: float = MAX_GAIN
) -> Gain:
    """Return the gain of divided steps, which lies between that of `whole` steps and the `ideal` one.

    What the nodes' steps do not share moves their models apart, the more the longer the interval. While the steps
    mostly agree, the loss depends on how far the model has moved, and that distance costs little.

    noise: `Noise.value`. interval_steps: divided steps between two exchanges. warm: see `warmed_up`.
    ceiling: see `Ceiling.at`.
    """
    # Few models lie nearer to their mean, and an exchange removes more of their distance.
    spread = (1 - 1 / whole.nodes) ** 2
    loss = min(DIVIDED_LOSS, CLOSE_LOSS * spread**2) if ideal.factor <= ceiling else DIVIDED_LOSS
    lost = (loss * noise + DIVIDED_DRIFT * spread * (interval_steps - 1)) * noise**2
    lost = min(1.0, max(lost, _outer_part(interval_steps)))
    added = warm * (1 / (lost / whole.factor + (1 - lost) / ideal.factor) - whole.factor)
    added = min(added, max(0.0, max(SAFE_DIVIDED_GAIN, ceiling) - whole.factor))
    # The cool-down gives up progress to remove noise, which pays only as far as the steps are noise.
    return replace(whole, factor=whole.factor + added, last_factor=1 + added * (1 - noise))


class Estimates:
    """All that one node has learned for the gain from its own steps and from its partners', apart from n and m."""

    def __init__(self, similarity: float = 1.0) -> None:
        self.similarity = Similarity(similarity)
        self.noise = Noise()
        self.interval = Interval()
        self.oscillation = Oscillation()
        self.trust = Trust()
        self.ceiling = Ceiling()

    @property
    def backs_off(self) -> bool:
        """Whether oscillation or a recent jump lowers the gain by much."""
        oscillation = self.oscillation.value * (1 - _outer_part(self.interval.steps))
        return max(oscillation, 1 - self.trust.value) > BACK_OFF

    def stepped(self, stride: Stride, loss: float = math.nan) -> None:
        """Add what this node's steps have changed since its last exchange, and its script's last loss."""
        self.oscillation.turned(stride)
        self.trust.stepped(stride, loss)
        self.ceiling.stepped(stride, calm=not self.backs_off)

    def compared(self, cosine: float, steps: float, batches: tuple[float, float] = (1.0, 1.0)) -> None:
        """Add the cosine between this node's change and a partner's.

        steps: those of this node since it last added one.
        batches: the two nodes' batches as parts of the reference batch, at most 1.
        """
        # A batch of the part b has 1 / b times the variance, which lowers the cosine. That is no reason for a higher
        # gain, as such a node lowers its rate to make up for its noise. So c is that of two reference batches.
        present = self.similarity.value
        lowered = math.prod(present + (1 - present) / batch for batch in batches) ** -0.5
        self.oscillation.compared(cosine, steps)
        self.noise.measure(cosine, steps, math.sqrt(math.prod(batches)))
        self.similarity.measure(max(-1.0, min(1.0, cosine / lowered)), steps)

    def gain(
        self,
        nodes: int,
        machines: float,
        *,
        outer_momentum: bool = True,
        divisor: float = 1.0,
        warm: float = 1.0,
        speed: float = 1.0,
    ) -> Gain:
        """Return the gain for n, m and k. outer_momentum: as in `Gain.of`. warm: see `warmed_up`. speed: 1 / t."""
        # The measured interval follows a new divisor only after some exchanges, and is too short until then.
        steps = max(self.interval.steps, self.interval.link_steps * divisor) if divisor > 1 else self.interval.steps
        of = functools.partial(
            Gain.of,
            nodes,
            machines,
            self.similarity.value,
            oscillation=self.oscillation.value,
            trust=self.trust.value,
            outer_momentum=outer_momentum,
        )
        gain = self.bounded(of, steps, divisor, warm)
        # On unequal replicas, divided steps kept one machine's loss without a lower rate (`benchmarks/rates`).
        is_stale = speed < 1 and nodes > 1 and divisor == 1
        return replace(gain, staleness=(1 / speed - 1) * self.similarity.value) if is_stale else gain

    def bounded(self, of: Callable[..., Gain], steps: float, divisor: float, warm: float = 1.0) -> Gain:
        """Return the gain below this node's ceiling, for an interval of so many steps and for k.

        of: `Gain.of` with n, m and c.
        """
        ceiling = self.ceiling.at(steps, divisor)
        whole = of(steps / divisor, limit=max(SAFE_GAIN, ceiling), reach=self.ceiling.reach)
        if divisor == 1:
            return whole
        ideal = of(steps / divisor, divisor=divisor, limit=MAX_GAIN)
        return divided(whole, ideal, self.noise.value, steps, warm, ceiling)


class MeanSpeed:
    """One node's estimate of a speed relative to the fastest node's: the mean speed m / n, or its own, 1 / t.

    Too high an m only costs time. Too low a one raises the rate and rushes through the schedule, and during a
    warm-up, a hundred such steps spoil the final loss. Measured speeds err to that side: a node knows its own steps at
    once, but hears of the others' late, above all on a slow link and after all scripts have paused. So the estimate
    begins at 1, rises at once, and falls only over about ten exchanges, each of which brings news.
    """

    def __init__(self) -> None:
        self.value = self._measured = 1.0
        self._step = self._exchanged_step = 0

    def measure(self, speed: float, step: int) -> None:
        """Record the measured speed at this step of the node. Without exchanges, only steps move the estimate."""
        self._measured = speed
        self._follow(SPEED_ADAPTATION_PER_STEP * (step - self._step))
        self._step = step

    def exchanged(self, step: int) -> None:
        """Record an exchange. One without a step since the last does not count, as a pause says nothing of speeds."""
        if step > self._exchanged_step:
            self._exchanged_step = step
            self._follow(SPEED_ADAPTATION)

    def _follow(self, part: float) -> None:
        self.value = max(self._measured, self.value + part * (self._measured - self.value))


class Participants:
    """Finds n and m from the counters that all nodes share. Call `update` a few times per second."""

    def __init__(self, own: NodeId) -> None:
        self._own = own
        self._steps = Speeds(lambda entry: entry.steps)
        self._exchanges = Speeds(lambda entry: entry.exchanges)
        self._samples = Speeds()
        self._batches: dict[NodeId, float] = {}
        """The `batch_part` of each member."""
        self._divided_batch: int | None = None
        """The reference batch, if nodes may divide their steps; 0 if it is not known."""
        self._own_step = 0
        self._first_heard: dict[NodeId, int] = {}
        """This node's step when it first heard that a member averages."""

    def update(
        self, now: float, entries: Iterable[ProgressEntry], reference_batch: int = 0, *, divides: bool = False
    ) -> None:
        """Record the counters of the live members that hold the model, this node included.

        divides: whether the nodes may divide their steps, so that a node's mean step says little of its present one.
        """
        entries = tuple(entries)
        self._divided_batch = reference_batch if divides else None
        if divides:
            self._samples.update(now, entries)
        step = self._own_step = next((entry.steps for entry in entries if entry.node == self._own), 0)
        heard = (entry.node for entry in entries if entry.exchanges and divides)
        self._first_heard = {node: self._first_heard.get(node, step) for node in heard}
        self._batches = {entry.node: batch_part(entry, reference_batch) for entry in entries}
        self._steps.update(now, entries)
        self._exchanges.update(now, entries)

    def count(self, now: float) -> tuple[int, float]:
        """Return n and m. If this node averages with no other, n is 1, and m is that of all members."""
        nodes = [node for node in self._batches if self._takes_part(node, now)]
        if self._own not in nodes or len(nodes) == 1:
            return 1, self._machines(self._batches, now)
        return len(nodes), self._machines(nodes, now)

    def own_speed(self, now: float) -> float:
        """Return 1 / t: this node's steps for each step of the fastest node, at most 1; 1 if that is not known."""
        own = self._steps.of(self._own, now)
        fastest = max(filter(None, (self._speed(node, now) for node in self._batches)), default=0.0)
        return own / fastest if own and own < fastest else 1.0

    def _machines(self, nodes: Iterable[NodeId], now: float) -> float:
        speeds = [self._speed(node, now) for node in nodes]
        fastest = max(filter(None, speeds), default=1.0)
        # A node of unknown speed counts as fast, which errs toward a lower rate and more samples.
        return max(1.0, sum(1.0 if speed is None else speed / fastest for speed in speeds))

    def _speed(self, node: NodeId, now: float) -> float | None:
        """Return a node's speed in steps of at most the reference batch; None if it is not known."""
        steps, batch = self._steps.of(node, now), self._divided_batch
        if steps is None or batch is None:
            return steps and steps * self._batches[node]
        samples = self._samples.of(node, now)
        return min(steps, samples / batch) if samples and batch else samples

    def _takes_part(self, node: NodeId, now: float) -> bool:
        # A short run cannot wait until a counter has shown at which intervals it grows.
        if self._own_step < self._first_heard.get(node, -math.inf) + LATELY_INTERVALS:
            return True
        last, interval_s = self._exchanges.grown_at(node), self._exchanges.interval_s(node)
        return last is not None and now - last <= max(LATELY_S, LATELY_INTERVALS * interval_s)


def batch_part(entry: ProgressEntry, reference_batch: int) -> float:
    """Return the part of a step with the run's reference batch that a node's mean step is worth: above 0, at most 1."""
    return (
        min(1.0, entry.samples / entry.steps / reference_batch)
        if entry.samples * entry.steps * reference_batch
        else 1.0
    )


def rate_scale(nodes: int, *, adaptive: bool) -> float:
    """Return the factor for `nodes` nodes. adaptive: whether the optimizer divides by the size of the gradients."""
    if not adaptive:
        return min(float(max(1, nodes)), MAX_SGD_FACTOR)
    for (fewer, low), (more, high) in itertools.pairwise(MEASURED):
        if nodes <= more:
            return low + (high - low) * math.log(max(nodes, fewer) / fewer) / math.log(more / fewer)
    return MEASURED[-1][1]


def grown(factor: float, goal: float, advanced: float) -> float:
    """Return the factor of a step, given that of the step before. It falls to a lower `goal` at once.

    advanced: part of the run that all nodes have trained between the two steps; 0 if the run has no target.
    """
    return min(goal, factor + (goal - 1) * max(advanced / RAMP_PART, 1 / RAMP_STEPS))
