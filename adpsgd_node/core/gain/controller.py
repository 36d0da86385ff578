"""Turn one node's observations into its gain, the weight of its samples, its part of a step and its interval."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace

import numpy as np
from numpy.typing import NDArray

from adpsgd_node.core.gain.division import Offer, best_part, divisor_that_keeps_up
from adpsgd_node.core.gain.estimates import Estimates, warmed_up
from adpsgd_node.core.gain.instability import DOUBLING_STEPS, Stride
from adpsgd_node.core.gain.interval import Link, Situation, best_interval
from adpsgd_node.core.gain.participants import LATELY_INTERVALS, Activity, MeanSpeed, Participants, batch_part
from adpsgd_node.core.gain.repeats import Loan, noise_limited
from adpsgd_node.core.gain.rule import Gain, RuledOut, limited
from adpsgd_node.core.gain.signal import LEAST_BATCH, GainSignal
from adpsgd_node.core.gain.vectors import GradientScale, cosine, encoded
from adpsgd_node.core.run.progress import ProgressCounter
from adpsgd_node.ids import NodeId

COUNT_EVERY_S = 0.25
COUNT_S_PER_MEMBER = 0.002
"""Time between two counts of the nodes. A count goes through all members, so large runs count less often."""
CHOOSE_EVERY_S = 1.0
"""Time between two choices of the part, unless the script's offer or the number of nodes changes."""
CHOICES_IN_WARM_UP = 8
"""Further choices for a script with fixed steps, as its part depends on the gain, which grows fast at first."""
CHOOSE_EVERY_STEPS = 8
"""Steps between two choices of an interval of up to two steps. A longer interval holds for as many exchanges, unless
the part or the number of nodes changes, or the gain backs off."""


class Controller:
    """The decisions of one node. Its driver keeps the public fields up to date, and reports the events."""

    def __init__(self, own: NodeId, progress: ProgressCounter) -> None:
        """progress: the counters of all nodes, as far as this node has heard of them."""
        self.estimates = Estimates()
        self.ruled_out = RuledOut.NOTHING
        """The parts of the gain that do not work with the script's optimizers."""
        self.script_batch = 0
        """The samples in a whole step of a script that offers to divide it; otherwise 0."""
        self.link = Link()
        self.done = 0.0
        """The part of the run that is trained; 0 without a target."""
        self.target_samples = 0
        """The samples at which the run ends; 0 without a target."""
        self.epoch_samples = 0
        """The samples in an epoch; 0 if they are not known."""
        self.least_weight = 0.0
        """What a sample counts at least, if the run may train only so many extra samples."""
        self.divisor = 1.0
        """k, as `part` has last set it."""
        self.has_exchanged = False
        self._own, self._progress = own, progress
        self.part_at_work = 1.0
        """The part of m that has begun to train. The gain allows for the rest, but a speed-up must not count it."""
        self._activity, self._participants = Activity(), Participants(own)
        # Ten exchanges are a long time for a slow node, and its old gradients do the most harm early in the run.
        self._speed, self._own_speed = MeanSpeed(), MeanSpeed(first_steps=DOUBLING_STEPS)
        self._nodes = self._counted = 1
        """n, and the number of nodes whose speeds make up m."""
        self._loan = Loan()
        self._reference_batch = 0
        self._counted_at = self._part_chosen_at = -math.inf
        self._scale, self._gradient = GradientScale(), b""
        self._sampled_step = self._compared_step = 0
        """This node's step when it last got a gradient, and when it last added a cosine."""
        self._has_fixed_steps = False
        self._part, self._interval = 0.0, 1.0
        """`_part` is the chosen one. A script with fixed steps gets it only after the warm-up."""
        self._part_chosen_for: object = None
        self._interval_chosen_for: object = None

    # Observations

    def count_is_due(self, now: float) -> bool:
        return now - self._counted_at >= max(COUNT_EVERY_S, COUNT_S_PER_MEMBER * self._nodes)

    def count(self, now: float, holders: Sequence[NodeId], reference_batch: int, *, divides: bool) -> None:
        """Count n and m among the live nodes that hold the model. divides: whether these may divide their steps."""
        self._reference_batch, self._counted_at = reference_batch, now
        self._participants.update(now, map(self._progress.of, holders), reference_batch, divides=divides)
        self._nodes, machines = self._participants.count(now)
        self.part_at_work = self._participants.machines_at_work(now) / machines
        self._counted = self._nodes if self._nodes > 1 else max(1, len(holders))
        self._speed.measure(machines / self._counted, self._step)
        self._own_speed.measure(self._participants.own_speed(now), self._step)
        self.estimates.steps_alone = self._own_speed.value * self.target_samples / (reference_batch or math.inf)

    def activity(self, chunks: int | None) -> int:
        """Return a number that grows while this node averages; peers count n from it.

        It grows with the chunks, and not only at the end of an exchange, which a slow link delays by many steps.

        chunks: how many chunks of its model the node has averaged so far; None leaves the number as it is.
        """
        if chunks is not None:
            self._activity.update(chunks, self._step, self.estimates.interval.steps)
        return self._activity.count

    def sampled(self, gradient: NDArray[np.float64], *, adaptive: bool, like_adam: bool) -> None:
        """Add a sample of the script's gradient.

        adaptive: whether an optimizer divides by the gradients' size. like_adam: see `Estimates.like_adam`.
        """
        self.estimates.like_adam = like_adam
        if 0 < np.dot(gradient, gradient) < math.inf:  # not so after an overflow under a `GradScaler`
            self._gradient = encoded(self._scale.scaled(gradient) if adaptive else gradient)
            self._sampled_step = self._step

    def signal(self, change: bytes, stride: Stride | None, loss: float) -> GainSignal:
        """Note this node's own change, and return what to send with an exchange.

        stride: describes that change; None if an earlier exchange has had the same one.
        loss: the last that the script has logged; NaN if there is none.
        """
        estimates, of_gradients = self.estimates, self.estimates.gradient_similarity
        if stride is not None:
            estimates.stepped(stride, loss, self.divisor)
        # An old gradient has little in common with the partner's, which would raise the gain.
        is_recent = self._step - self._sampled_step <= LATELY_INTERVALS * estimates.interval.steps
        return GainSignal(
            change=change,
            similarity=estimates.similarity.value,
            batch=self._own_batch(),
            gradient=self._gradient if is_recent else b"",
            gradient_similarity=of_gradients.value if of_gradients.count else None,
        )

    def exchanged(
        self, peer: NodeId, sent: GainSignal, received: GainSignal, *, steps_during: int, interval_steps: int
    ) -> None:
        """Learn from an exchange that has moved the model.

        steps_during: this node's steps while the exchange ran. interval_steps: those in the change that it has sent.
        """
        estimates, step = self.estimates, self._step
        if not self.has_exchanged:
            self.has_exchanged, self._counted_at = True, -math.inf
        if received.similarity is not None:
            estimates.similarity.hear(received.similarity)
        if received.gradient_similarity is not None:
            estimates.gradient_similarity.hear(received.gradient_similarity)
        self._speed.exchanged(step)
        self._own_speed.exchanged(step)
        estimates.interval.lasted(steps_during / self.divisor)
        if step <= self._compared_step or sent.size_limit != received.size_limit:
            return
        # Until this node has had two exchanges, the steps during the first one stand for the interval.
        estimates.interval.measure(interval_steps if sent.change else max(1, steps_during))
        if (changes := cosine(sent.change, received.change)) is not None:
            batches = self._own_batch(), received.batch or batch_part(self._progress.of(peer), self._reference_batch)
            estimates.compared(changes, step - self._compared_step, batches, cosine(sent.gradient, received.gradient))
            self._compared_step = step

    # Decisions

    @property
    def has_compared(self) -> bool:
        """Whether this node has compared its steps with a peer's. Before that, the gain says nothing about the run."""
        return self._compared_step > 0

    @property
    def part_warms_up(self) -> bool:
        """Whether the part is still on its way from a whole step to the chosen one."""
        return self._has_fixed_steps and warmed_up(self.done, self._step, self._nodes) < 1

    def gain(self) -> Gain:
        """Return the present gain, which also gives the weight of a sample."""
        gain = self._gain_of(self._nodes, self._machines, self.divisor)
        self.estimates.arrival.follow(gain, self._step, self.estimates.interval.steps)
        return self._with_credit(self.estimates.arrival.counted(gain))

    def _with_credit(self, gain: Gain) -> Gain:
        """Return the gain with the weight that `core/gain/repeats.py` gives a run over a small data set."""
        spare, loss_left = gain.weight - 1 / gain.machines, self.estimates.loss_fall.left
        return replace(gain, credit=self._loan.credit(self._step, self._offered_credit(gain), spare, loss_left))

    def _offered_credit(self, gain: Gain) -> float:
        """Return how much more a sample may count, as far as noise limits a model that sees its data many times."""
        estimates, batch = self.estimates, self._reference_batch
        is_one_pass = 0 < self.target_samples <= self.epoch_samples + batch
        is_measured = gain.nodes > 1 and estimates.has_gradients and estimates.like_adam and not self.ruled_out
        if is_one_pass or not (self.epoch_samples and batch and is_measured) or self.divisor > 1:
            return 0.0
        similarity = estimates.gradient_similarity.value
        part = noise_limited(estimates.ceiling.reach, similarity, self.epoch_samples / batch, estimates.loss_fall.left)
        by_gradients = 1 / (1 + (gain.machines - 1) * similarity)
        return part * (1 - gain.outer_part) * max(0.0, by_gradients - gain.weight)

    def steps_with_gain(self, now: float) -> int:
        """Return how many further steps may have the gain, unless this node averages again before.

        The script must know that, as a daemon that stalls can neither average nor lower the gain.
        """
        steps_per_s = self._participants.own_steps_per_s(now)
        return self._activity.steps_left(self._step, self.estimates.interval.steps, steps_per_s)

    def interval(self) -> float:
        """Return the steps that should lie between two exchanges of the same parameters."""
        period = CHOOSE_EVERY_STEPS * (1 if self.estimates.backs_off else math.ceil(self._interval / 2))
        reasons = self.link.steps // period, self.link.fixed_interval, self._nodes, self.divisor
        if reasons != self._interval_chosen_for:
            self._interval, self._interval_chosen_for = best_interval(self._situation(), self.estimates), reasons
        return self._interval

    def part(self, offer: Offer, now: float, *, may_divide: bool) -> float:
        """Return the micro-batches that the script's steps should have. For fixed steps, that is a mean.

        While the part changes, `gain` is that of the larger step, so give the script the gain before this value.
        """
        # Only an exchange shows how fast the link is.
        nodes = self._nodes if may_divide and self.has_exchanged else 1
        self._has_fixed_steps = offer.has_fixed_steps
        # Fixed steps cannot make up for a gain that is still low, so their divisor warms up in place of the gain.
        warm = warmed_up(self.done, self._step, nodes) if offer.has_fixed_steps else 1.0
        reasons = offer.whole, nodes, int(CHOICES_IN_WARM_UP * warm)
        if nodes == 1:
            self._part = offer.whole
        elif reasons != self._part_chosen_for or now - self._part_chosen_at >= CHOOSE_EVERY_S:
            self._part, self._part_chosen_at = self._choose_part(offer, now), now
        self._part_chosen_for = reasons
        if not offer.whole:
            self.divisor = 1.0
            return 0.0
        part = offer.whole / (1 + warm * (offer.whole / self._part - 1)) if warm < 1 else self._part
        has_followed = offer.part <= math.ceil(part)
        self.divisor = offer.whole / (part if has_followed else offer.part)
        return part

    def _choose_part(self, offer: Offer, now: float) -> float:
        part = best_part(offer, self._situation(), self.estimates, self.interval())
        if not offer.has_fixed_steps:
            return part
        speed_of_all, wanted = self._participants.speed_of_all(now), offer.whole / part

        def run_speed(divisor: float) -> float:
            gain = self.estimates.arrival.counted(self._gain_of(self._nodes, self._machines, divisor))
            return max(gain.weight, self.least_weight) * speed_of_all

        divisor = divisor_that_keeps_up(wanted, run_speed)
        return part if divisor == wanted else offer.whole / divisor

    def next_machine(self, accumulation: int) -> float:
        """Return what one more machine as fast as the fastest would add to the speed-up.

        accumulation: the number of parts into which the script's steps can be divided.
        """
        gain = self._gain_of(self._nodes, self._machines, self.divisor)
        divisor = min(max(1, accumulation), self.divisor * (1 + 1 / gain.machines)) if self.divisor > 1 else 1.0
        return self._gain_of(gain.nodes + 1, gain.machines + 1, divisor).speed_up - gain.speed_up

    def _gain_of(self, nodes: int, machines: float, divisor: float) -> Gain:
        outer, speed = RuledOut.OUTER_MOMENTUM not in self.ruled_out, self._own_speed.value
        warm = 1.0 if self._has_fixed_steps else warmed_up(self.done, self._step, nodes)
        gain = self.estimates.gain(nodes, machines, outer_momentum=outer, divisor=divisor, warm=warm, speed=speed)
        if self.ruled_out:
            return limited(gain, self.ruled_out)
        return self.estimates.with_smoothing(gain, self.estimates.interval.with_divisor(divisor), divisor)

    def _situation(self) -> Situation:
        return Situation(
            **vars(self.link),
            nodes=self._nodes,
            machines=self._machines,
            ruled_out=self.ruled_out,
            divisor=self.divisor,
            has_fixed_steps=self._has_fixed_steps,
        )

    def _own_batch(self) -> float:
        """Return the script's present step as a part of one with the reference batch, at most 1."""
        if not (self.script_batch and self._reference_batch):
            part = batch_part(self._progress.of(self._own), self._reference_batch)
            return max(LEAST_BATCH, min(part, 1 / self.divisor))
        return max(LEAST_BATCH, min(1.0, self.script_batch / self._reference_batch / self.divisor))

    @property
    def _machines(self) -> float:
        return max(1.0, self._speed.value * self._counted)

    @property
    def _step(self) -> int:
        return self._progress.of(self._own).steps
