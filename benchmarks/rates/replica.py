"""Stand in for one node: the daemon's controller and model buffer, and what the script does with their decisions."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Sequence
from dataclasses import replace

import torch
from torch import Tensor

from adpsgd_node.core.exchange.encoding import EIGHTH, SMALL_ELEMENTS
from adpsgd_node.core.gain.controller import Controller
from adpsgd_node.core.gain.division import Offer, SecondMoments, moment_ratio
from adpsgd_node.core.gain.interval import Link
from adpsgd_node.core.gain.rule import Gain, RuledOut
from adpsgd_node.core.gain.signal import GainSignal
from adpsgd_node.core.loop.pace import choose_part
from adpsgd_node.core.loop.passes import Ledger, Passes, Run
from adpsgd_node.core.loop.steps import ExtraSamples, Steps
from adpsgd_node.core.run.progress import ProgressCounter, ProgressEntry
from adpsgd_node.core.tensor import Segment, TensorSpec
from adpsgd_node.daemon.exchange.chunk_averager import ChunkAverager
from adpsgd_node.ids import NodeId
from adpsgd_node.model_buffer import Layout, SharedModelBuffer
from adpsgd_node.trainer.rate.divided import NORMS
from adpsgd_node.trainer.rate.gradient_sampler import sampled_elements
from rates.case import Case
from rates.trial import Tracking, set_by_hand

SLOW_LINK_CHUNKS = 28


class Replica:
    """One node. All replicas share one `ProgressCounter`, so each knows the others' counters without a delay."""

    def __init__(self, case: Case, number: int, first: Tensor, progress: ProgressCounter) -> None:
        script, chunks = case.script, SLOW_LINK_CHUNKS if case.exchange_steps else 1
        spec = TensorSpec("weights", (len(first),), "float32", Segment.PARAMETERS)
        self.buffer = SharedModelBuffer.create(Layout.build([spec], 256 * math.ceil(len(first) / 64 / chunks)))
        self.header, self.chunks = self.buffer.header, range(len(self.buffer.layout.chunks))
        self.weights = torch.from_numpy(self.buffer.live)[: len(first)].copy_(first)
        """Without the deltas that have arrived during the present step."""
        self.averager, self.id = ChunkAverager(self.buffer), NodeId(f"replica-{number}", 1)
        if case.trial is not None and case.trial.tracking:
            self.averager.outer_momentum = Tracking(self.buffer, case.trial)
        self._arrived = self.buffer.received.copy()
        """With late deltas, those that had arrived at the last step."""
        self.controller = Controller(self.id, progress)
        self.controller.ruled_out = RuledOut.NOTHING if case.outer_momentum else RuledOut.OUTER_MOMENTUM
        self.controller.script_batch = script.batch * script.accumulation
        self.controller.target_samples = script.steps * self.controller.script_batch
        self.controller.epoch_samples = script.rows
        self.part = self.header.own_part = self.header.accumulation = script.accumulation
        self.done = 0.0
        """The part of the run that the script's schedule has reached."""
        self.lead = 0.0
        """The steps by which the script is ahead of the run."""
        self._fraction = 0.5
        self._case, self._progress = case, progress
        self._has_gain = case.adascale and len(case.speeds) > 1
        self._steps = Steps(Passes(Ledger(use=_nothing, put_back=_nothing, release=_nothing, count=_nothing)), 0)
        self._extra = ExtraSamples(self._steps)
        self._moments = SecondMoments(script.beta2 if script.optimizer == "AdamW" else 0.0)
        self._clipped = deque[bool](maxlen=NORMS)
        self._sampled = sampled_elements([len(first)])[0]
        self.header.gradient_length, self.header.is_adaptive = len(self._sampled), script.optimizer != "SGD"
        self.header.unlike_adam = script.optimizer != "AdamW"

    def count(self, now: float, nodes: Sequence[NodeId]) -> None:
        if self._has_gain and self.controller.count_is_due(now):
            self.controller.count(now, nodes, self.controller.script_batch, divides=self._case.divide)

    def signal(self) -> GainSignal:
        return self.averager.own_change.signal(self.chunks, self.controller) if self._has_gain else GainSignal()

    def exchanged(self, peer: Replica, sent: GainSignal, received: GainSignal, steps_during: int) -> None:
        if not self._has_gain:
            return
        controller, cost, steps = self.controller, self._case.cost, self.averager.own_change.interval_steps
        self._announce()
        controller.exchanged(peer.id, sent, received, steps_during=steps_during, interval_steps=steps)
        if cost is not None:
            controller.link = Link(
                cost=cost * controller.divisor,
                steps=self.header.step,
                elements=2 * SMALL_ELEMENTS,  # smaller models have no budget
                value_bytes=EIGHTH.value_bytes if self._case.bits == EIGHTH.bits else 0.0,
            )

    def apply_deltas(self) -> None:
        due = self._arrived if self._case.late else self.buffer.received
        self.buffer.live += due
        self.buffer.received -= due
        if self._case.late:
            self._arrived[:] = self.buffer.received

    def step(self, now: float, loss: float, gradient: Tensor, update: Tensor, *, is_clipped: bool) -> None:
        """Apply an update with the controller's gain, count its samples, and begin the next step."""
        script, header, controller = self._case.script, self.header, self.controller
        gain, divisor = controller.gain() if self._has_gain else Gain(), self._steps.divisor
        if self._case.trial is not None:
            gain = set_by_hand(gain, self._case.trial, self.done, controller.estimates.interval.steps)
        header.loss, header.learning_rate = loss, script.learning_rate_at(self.done)
        header.rate_factor = gain.rate_factor(self.done)
        self.averager.outer_momentum.set(gain.outer_rule(self.done))
        self.apply_deltas()
        learning_rate = header.learning_rate * header.rate_factor / divisor
        if script.optimizer != "SGD":
            self._clipped.append(is_clipped)
            ratio = moment_ratio(divisor, controller.estimates.noise)
            learning_rate *= self._moments.step(ratio, sum(self._clipped) / len(self._clipped))
            self.weights.mul_(1 - learning_rate * script.weight_decay / math.sqrt(divisor))
        self.weights.sub_(update, alpha=learning_rate)
        header.step += 1
        if self._case.gradients and header.gradient_sampled != header.sample_gradient:
            header.gradient[: len(self._sampled)] = gradient.numpy()[:: self._sampled.step]
            header.gradient_sampled = header.sample_gradient
        if divisor == 1 or self._case.fixed_steps:  # a script's schedule never advances more slowly than on one machine
            self.done += 1 / script.steps
        self._count_samples(gain.own_weight if self._case.extra_samples else 1.0)
        if self._case.divide:
            self._choose_part(now)

    def _choose_part(self, now: float) -> None:
        script, is_fixed = self._case.script, self._case.fixed_steps
        offer = Offer(whole=script.accumulation, part=self.part, has_fixed_steps=is_fixed)
        mean = self.controller.part(offer, now, may_divide=True)
        if is_fixed:
            mean = choose_part(mean, offer.whole, self.lead, (1 - self.done) * script.steps)
        part, self._fraction = divmod(mean + self._fraction, 1)
        self.part = self.header.own_part = int(part)
        self.controller.part(replace(offer, part=self.part), now, may_divide=True)
        self._steps.divide(self.part, offer.whole)

    def follow_run(self, run: Run) -> None:
        """Move the schedule to the run's progress."""
        pending_extra = self._extra.pending_extra(run, len(self._case.speeds))
        self.controller.done = run.progress / run.target
        self.lead = (self.done - self.controller.done) * self._case.script.steps
        self.done = min(1.0, max(self.done, (run.progress - pending_extra) / run.target))

    def _count_samples(self, weight: float) -> None:
        self._steps.add(samples := self.part * self._case.script.batch)
        if self._case.fixed_steps and self._steps.divisor == 1:  # as in `IterationScheduler.begin_step`
            self._steps.least = int(self.done * self.controller.target_samples)
        self._extra.of_step(samples, weight, self._progress.totals().weighted)
        self._announce()

    def _announce(self) -> None:
        activity, steps = self.controller.activity(self.averager.averaged), self._steps
        self._progress.merge([ProgressEntry(self.id, self.header.step, steps.samples, steps.extra, activity)])


def _nothing(*_: object) -> None:
    pass
