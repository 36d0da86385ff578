"""Keep what one node has learned for the gain, from its own steps and from its partners' signals."""

from __future__ import annotations

import functools
import math
from dataclasses import replace

from adpsgd_node.core.gain.instability import (
    ADAPTATION_PER_EXCHANGE,
    MAX_GAIN,
    NOISE_VARIANCE,
    Ceiling,
    Oscillation,
    Stride,
    Trust,
    adaptation,
)
from adpsgd_node.core.gain.repeats import LossFall
from adpsgd_node.core.gain.rule import Gain, outer_part_at
from adpsgd_node.core.gain.smoothing import Arrival, Lengths, smoothed

MAX_PULL = 0.1
"""The most that a peer's own value moves the similarity in one exchange, as that value cannot be checked."""
BACK_OFF = 0.25
"""The gain counts as backing off if the oscillation is above this value, or the trust so much below 1."""
GRADIENT_DRIFT = 0.02
"""Takes the place of `ADDED_DRIFT` for a gain that only the gradients justify."""
DIVIDED_WARM_UP = 0.06
DIVIDED_WARM_UP_STEPS = 300
"""What dividing adds to the gain grows in this part of the run, or in so many steps of a node if that is sooner."""
WHOLE_WARM_UP_NODES = 4
"""Fewer nodes have a shorter warm-up, in which their lower gain grows as fast as that of so many."""
LASTING_STEPS, LASTING_PART = 300, 0.15
"""`Estimates.lasting_similarity` covers so many steps, but at most this part of the node's steps so far."""
LEAST_TURN = 1e-3
"""One minus the cosine between two successive changes counts as at least so much, as it is a divisor."""
MOMENTUM_SPAN = 19.0
"""The usual momentum of 0.9 lowers the variance of a step as the mean of so many gradients would."""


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
        self.link_steps += max(ADAPTATION_PER_EXCHANGE, 1 / self._exchanges) * (whole_steps / 2 - self.link_steps)

    def with_divisor(self, divisor: float) -> float:
        """Return the present interval. The measured one follows a new divisor only after some exchanges."""
        return max(self.steps, self.link_steps * divisor) if divisor > 1 else self.steps

    def measure(self, steps: int) -> None:
        """Add the latest interval. Long ones move the estimate further, as there are few of them in a run."""
        self.steps += max(ADAPTATION_PER_EXCHANGE, adaptation((steps + self.steps) / 2)) * (steps - self.steps)


class Similarity:
    """One node's estimate of a mean cosine between two nodes, as it would be if both had the reference batch."""

    def __init__(self, first: float = 1.0, count: float = math.inf) -> None:
        """count: the cosines that `first` stands for. With 0, a few cosines give a usable estimate."""
        self.count = count
        self._shared, self._own = first, 1 - first
        """The mean parts of a squared sample that the partners share, and that is each one's noise."""
        self.variance = 0.0
        """That of single cosines. Noise in d equally strong directions gives 1 / d."""

    @property
    def value(self) -> float:
        """The estimate, from 0 to 1."""
        return self._shared / (self._shared + self._own) if self._shared > 0 else 0.0

    def measure(self, cosine: float, steps: float, batches: tuple[float, float] = (1.0, 1.0)) -> None:
        """Add the cosine of one exchange.

        steps: those of this node since it last added one.
        batches: the two nodes' batches as parts of the reference batch, at most 1.
        """
        self.count += 1
        # The first cosines of a training are the highest, so later ones weigh more than in a plain mean.
        part = max(2 / (self.count + 1), adaptation(steps))
        self.variance = (1 - part) * (self.variance + part * (cosine - self._shared) ** 2)
        # Single cosines scatter. Cutting them off at 0 before the average would overestimate a small similarity.
        self._shared += part * (cosine - self._shared)
        # A batch of the part b has 1 / b times the variance. That is no reason for a higher gain, as such a node lowers
        # its learning rate to make up for its noise.
        self._own += part * (max(0.0, 1 - cosine) * math.sqrt(math.prod(batches)) - self._own)

    def hear(self, similarity: float) -> None:
        """Move toward a partner's estimate, so that all nodes use about the same gain."""
        moved = max(-MAX_PULL, min(MAX_PULL, (similarity - self.value) / 2)) * (max(0.0, self._shared) + self._own)
        self._shared, self._own = self._shared + moved, self._own - moved


class Estimates:
    """All that one node has learned for the gain, apart from n and m."""

    def __init__(self, similarity: float = 1.0, ceiling: float = 1.0) -> None:
        self.similarity = Similarity(similarity)
        """That of the nodes' *changes*: what their own steps have changed between two exchanges."""
        self.gradient_similarity = Similarity(similarity, count=int(similarity < 1))
        """That of their gradients. An exchange without both gradients adds the cosine of the changes instead."""
        self.lasting_similarity = similarity
        """A long average of that value, whose scatter would otherwise make the smoothing begin and end by chance."""
        self.has_gradients = False
        """Whether the latest comparison had both gradients."""
        self.like_adam = True
        """Whether the script's steps are its gradients, scaled value by value. Only then do these justify a gain: the
        curvature limits the learning rate of SGD, and no sample shows how Muon transforms a whole matrix."""
        self.interval = Interval()
        self.oscillation = Oscillation()
        self.trust = Trust()
        self.loss_fall = LossFall()
        self.ceiling = Ceiling(ceiling)
        self.arrival = Arrival()
        self.steps = 0
        """The node's steps in all of its changes so far."""
        self.steps_alone = 0.0
        """The whole steps that this node would make while the fastest one trained the run alone; 0: not known."""

    @property
    def backs_off(self) -> bool:
        """Whether oscillation or a recent jump lowers the gain by much."""
        oscillation = self.oscillation.value * (1 - outer_part_at(self.interval.steps))
        return max(oscillation, 1 - self.trust.value) > BACK_OFF

    @property
    def noise(self) -> float:
        """The part of a whole step's squared gradient that is noise; all of it until that is measured."""
        noise = 1 - self.gradient_similarity.value if self.gradient_similarity.count else 1.0
        return noise if self.has_gradients else MOMENTUM_SPAN * noise / (1 + (MOMENTUM_SPAN - 1) * noise)

    def stepped(self, stride: Stride, loss: float = math.nan, divisor: float = 1.0) -> None:
        """Add what this node's steps have changed since its last exchange, and its script's last loss."""
        self.steps += stride.steps
        self.oscillation.turned(stride)
        self.trust.stepped(stride, loss)
        self.loss_fall.add(loss, stride.steps)
        self.ceiling.stepped(stride)
        if self.gradient_similarity.count:  # steps that the node makes alone are no warm-up for a higher gain
            self.ceiling.warm_up(stride.steps / divisor, calm=not self.backs_off)

    def compared(
        self, changes: float, steps: float, batches: tuple[float, float] = (1.0, 1.0), gradients: float | None = None
    ) -> None:
        """Add the cosines of one exchange: between the changes, and between the gradients; see `Similarity.measure`."""
        self.has_gradients = gradients is not None
        self.oscillation.compared(changes, steps)
        self.similarity.measure(changes, steps, batches)
        self.gradient_similarity.measure(changes if gradients is None else gradients, steps, batches)
        part = min(1.0, steps / max(1.0, min(LASTING_STEPS, LASTING_PART * self.steps)))
        self.lasting_similarity += part * (self.gradient_similarity.value - self.lasting_similarity)

    def signals(self, of_changes: float, interval_steps: float, divisor: float) -> list[tuple[float, float]]:
        """Return each similarity that may serve as c, with its ceiling: that of the changes, and that of the gradients.

        Momentum makes changes more alike than gradients, so the gradients allow a higher gain. But they show only what
        holds near the present weights, so they count only for a smaller drift, and not between rare exchanges.
        """
        allowed = GRADIENT_DRIFT * (1 - outer_part_at(interval_steps)) if self.like_adam else 0.0
        # Gradients that scatter in a few steep directions hide how much they share in all the others.
        # Once their cosines scatter as those of a swing do, they count for nothing.
        variance = self.gradient_similarity.variance
        of_gradients = min(1.0, self.gradient_similarity.value + variance + (variance / NOISE_VARIANCE) ** 2)
        of_gradients = _of_batches(of_gradients, interval_steps / divisor)
        return [
            (of_changes, self.ceiling.at(interval_steps, divisor)),
            (of_gradients, self.ceiling.at(interval_steps, divisor, allowed) if allowed else 1.0),
        ]

    def with_smoothing(self, plain: Gain, interval_steps: float, divisor: float) -> Gain:
        """Return a gain with the smoothing that the gradients, the run's length and the warm-up allow."""
        # One partner without a gradient is no reason to drop the buffer.
        if plain.nodes == 1 or not (self.has_gradients or self.arrival.has_begun):
            return plain
        most = Gain.of(
            plain.nodes,
            plain.machines,
            _of_batches(self.lasting_similarity, interval_steps / divisor),
            oscillation=self.oscillation.value,
            trust=self.trust.value,
            divisor=divisor,
            noise=self.noise,
            ceiling=min(MAX_GAIN, divisor * self.ceiling.warm),
            above_safe=1.0,
        )
        run = self.steps_alone * divisor / plain.speed_up or self.steps
        # Changes with the cosine t keep their direction for 1 / (1 - t) intervals.
        measured = self.interval.steps
        span = measured / max(LEAST_TURN, 1 - self.oscillation.turn) + interval_steps - measured
        lengths = Lengths(run=run, so_far=self.steps, span=span, interval=interval_steps)
        return smoothed(plain, most.factor, lengths, has_begun=self.arrival.has_begun)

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
        """Return the gain for n, m and k, without smoothing.

        outer_momentum: as in `Gain.of`. warm: see `warmed_up`. speed: 1 / t.
        """
        steps, alike = self.interval.with_divisor(divisor), self.similarity.value

        of = functools.partial(
            Gain.of,
            nodes,
            machines,
            oscillation=self.oscillation.value,
            trust=self.trust.value,
            outer_momentum=outer_momentum,
            noise=self.noise,
        )

        def gain_at(interval_steps: float, parts: float) -> Gain:
            gains = (
                of(similarity, interval_steps, divisor=parts, ceiling=min(ceiling, parts * self.ceiling.warm))
                for similarity, ceiling in self.signals(alike, interval_steps, parts)
            )
            return max(gains, key=lambda gain: gain.factor)

        whole = gain_at(steps / divisor, 1.0)
        if divisor == 1:
            return replace(whole, staleness=(1 / speed - 1) * alike) if speed < 1 and nodes > 1 else whole
        factor = whole.factor + warm * (gain_at(steps, divisor).factor - whole.factor)
        # The cool-down gives up progress to remove noise, which pays only as far as the steps are noise.
        return replace(whole, factor=factor, last_factor=1 + (min(factor, divisor) - 1) * alike)


def _of_batches(similarity: float, whole_steps: float) -> float:
    """Return the gradients' similarity for the steps between two exchanges.

    These steps act as one batch, in which the shared part grows faster than the noise.
    """
    batches = max(1.0, whole_steps)
    return similarity * (batches / (1 + (batches - 1) * similarity))


def warmed_up(done: float, steps: int, nodes: int) -> float:
    """Return how far the warm-up of divided steps is, from 0 to 1, by the run's progress and a node's own steps."""
    length = (min(nodes, WHOLE_WARM_UP_NODES) - 1) / (WHOLE_WARM_UP_NODES - 1) if nodes > 1 else 1.0
    return min(1.0, max(done / DIVIDED_WARM_UP, steps / DIVIDED_WARM_UP_STEPS) / length)
