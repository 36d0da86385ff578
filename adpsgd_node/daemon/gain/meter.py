"""Measure the run's gain on one node, from the signals of its exchanges. `core/gain.py` has the rule."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from dataclasses import replace

from adpsgd_node.core.gain import (
    LEAST_BATCH,
    Activity,
    Estimates,
    Gain,
    GainSignal,
    MeanSpeed,
    Mode,
    Participants,
    batch_part,
    warmed_up,
)
from adpsgd_node.core.gain_limit import RuledOut, limited
from adpsgd_node.core.instability import MAX_GAIN, SAFE_GAIN
from adpsgd_node.core.membership.member import HOLDING
from adpsgd_node.core.membership.swim import Swim
from adpsgd_node.core.run.run_state import Run
from adpsgd_node.daemon.gain.own_change import OwnChange, cosine
from adpsgd_node.ids import NodeId

COUNT_EVERY_S = 0.25
COUNT_S_PER_MEMBER = 0.002
"""Time between two counts of the nodes. A count goes through all members, so large runs count less often."""


class GainMeter:
    """The gain as one node knows it."""

    def __init__(self, run: Run, swim: Swim, own_change: Callable[[], OwnChange | None]) -> None:
        """`own_change` returns the model's `OwnChange`, or None before the node has a model."""
        self.estimates = Estimates()
        self.ended_by = ""
        """The node of an earlier version with which this node has exchanged; empty: none."""
        self.all_choose_interval = True
        """Whether all nodes with the model could choose the interval of exchanges when they were last counted."""
        self.ruled_out = RuledOut.NOTHING
        """The parts of the gain that do not work with the script's optimizers."""
        self.divisor = 1.0
        """k: the script's steps have 1/k of its micro-batches; set by `Divider`."""
        self.script_batch = 0
        """The samples in a whole step of a script that offers to divide it; otherwise 0."""
        self.has_exchanged = False
        self._run = run
        self._swim = swim
        self._own_change = own_change
        self._activity = Activity()
        self._own = swim.self_member.id
        self._participants = Participants(self._own)
        self._speed, self._own_speed = MeanSpeed(), MeanSpeed()
        self._nodes = self._counted = 1
        """n, and the number of nodes whose speeds make up m."""
        self._counted_at = -math.inf
        self._measured_step = 0
        """This node's step when it last added a cosine."""

    @property
    def in_use(self) -> bool:
        """Whether the run uses the gain."""
        return self._run.state.adascale is Mode.ON

    @property
    def divides(self) -> bool:
        """Whether the run divides the steps of scripts that offer it."""
        return self.in_use and self._run.state.divide is Mode.ON

    @property
    def has_compared(self) -> bool:
        """Whether this node has compared its steps with a peer's. Before that, the gain says nothing about the run."""
        return self._measured_step > 0

    def activity(self, chunks: int | None) -> int:
        """Return a number that grows while this node averages in a run with the gain; peers count n from it.

        It grows with the chunks, and not only at the end of an exchange, which a slow link delays by many steps.

        chunks: how many chunks of its model the node has averaged so far; None: it has no model.
        """
        if self.in_use and chunks is not None:
            self._activity.update(chunks, self._own_step(), self.estimates.interval.steps)
        return self._activity.count

    def gain(self) -> Gain:
        """Return the present gain; 1 in a run that does not use it."""
        if not self.in_use:
            return Gain()
        now, swim = asyncio.get_running_loop().time(), self._swim
        if now - self._counted_at >= max(COUNT_EVERY_S, COUNT_S_PER_MEMBER * self._nodes):
            holders = [member for member in swim.live() if member.phase in HOLDING]
            self.all_choose_interval = all(member.chooses_interval for member in holders)
            self.estimates.ceiling.most = MAX_GAIN if all(member.has_ceiling for member in holders) else SAFE_GAIN
            entries = (swim.progress.of(member.id) for member in holders)
            self._participants.update(now, entries, self._reference_batch, divides=self.divides)
            self._nodes, machines = self._participants.count(now)
            self._counted, self._counted_at = self._nodes if self._nodes > 1 else max(1, len(holders)), now
            self._speed.measure(machines / self._counted, self._own_step())
            self._own_speed.measure(self._participants.own_speed(now), self._own_step())
        return self._gain_of(self._nodes, max(1.0, self._speed.value * self._counted), self.divisor)

    def next_machine(self, accumulation: int) -> float:
        """Return what one more machine as fast as the fastest would add to the speed-up.

        accumulation: the number of parts into which the script's steps can be divided.
        """
        gain = self.gain()
        divisor = min(max(1, accumulation), self.divisor * (1 + 1 / gain.machines)) if self.divisor > 1 else 1.0
        return self._gain_of(gain.nodes + 1, gain.machines + 1, divisor).speed_up - gain.speed_up

    def _gain_of(self, nodes: int, machines: float, divisor: float) -> Gain:
        outer, warm = RuledOut.OUTER_MOMENTUM not in self.ruled_out, self._warm() if divisor > 1 else 0.0
        speed = self._own_speed.value
        gain = self.estimates.gain(nodes, machines, outer_momentum=outer, divisor=divisor, warm=warm, speed=speed)
        return limited(gain, self.ruled_out)

    def signal(self, chunks: range) -> GainSignal:
        """Return what to send with an exchange of these chunks."""
        own_change = self._own_change()
        if not self.in_use or own_change is None:
            return GainSignal(batch=1.0)
        change = own_change.measure(chunks)
        if (stride := own_change.take_stride()) is not None:
            self.estimates.stepped(stride, own_change.loss)
        return GainSignal(change, self.estimates.similarity.value, self._own_batch())

    def note(self, peer: NodeId, sent: GainSignal | None, received: GainSignal | None, steps_during: int) -> None:
        """Learn from the signals of an exchange that has moved the model, and has lasted `steps_during` own steps."""
        if (own_change := self._own_change()) is None:
            return
        if received is None:  # only earlier versions send none; they train at the script's rate, and count all samples
            self.ended_by = peer.name
            self._run.note(replace(self._run.state, adascale=Mode.ENDED))
            return
        if received.batch is None and self.divides:  # such a version would take divided steps for whole ones
            self._run.note(replace(self._run.state, divide=Mode.ENDED))
        if not self.has_exchanged:
            self.has_exchanged, self._counted_at = True, -math.inf
        if received.similarity is not None:
            self.estimates.similarity.hear(received.similarity)
        step = self._own_step()
        self._speed.exchanged(step)
        self._own_speed.exchanged(step)
        self.estimates.interval.lasted(steps_during / self.divisor)
        measured = cosine(sent.change, received.change) if sent is not None else None
        if step <= self._measured_step:
            return
        # A peer's similarity can raise the gain before this node has had two exchanges. Until then, the steps during
        # the first exchange stand for the interval.
        has_interval = sent is not None and sent.change
        self.estimates.interval.measure(own_change.interval_steps if has_interval else max(1, steps_during))
        if measured is not None:
            theirs = received.batch or batch_part(self._swim.progress.of(peer), self._reference_batch)
            self.estimates.compared(measured, step - self._measured_step, (self._own_batch(), theirs))
            self._measured_step = step

    def _own_batch(self) -> float:
        """Return the script's present step as a part of one with the reference batch, at most 1."""
        if not (self.script_batch and self._reference_batch):
            part = batch_part(self._swim.progress.of(self._own), self._reference_batch)
            return max(LEAST_BATCH, min(part, 1 / self.divisor))
        return max(LEAST_BATCH, min(1.0, self.script_batch / self._reference_batch / self.divisor))

    def _warm(self) -> float:
        run = self._run
        done = run.state.toward_target(self._swim.progress.totals()) / (run.target_samples or math.inf)
        return warmed_up(done, self._own_step())

    def _own_step(self) -> int:
        return self._swim.progress.of(self._own).steps

    @property
    def _reference_batch(self) -> int:
        return self._run.state.reference_batch
