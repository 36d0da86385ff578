"""Measure the run's gain on one node, from the signals of its exchanges. `core/gain.py` has the rule."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from dataclasses import replace

from adpsgd_node.core.gain import Gain, GainSignal, Mode, Participants, Similarity
from adpsgd_node.core.membership.member import HOLDING
from adpsgd_node.core.membership.swim import Swim
from adpsgd_node.core.run_state import Run
from adpsgd_node.daemon.exchange.chunk_averager import OwnChange, cosine
from adpsgd_node.daemon.exchange.exchange_report import ExchangeReport

COUNT_EVERY_S = 0.25
COUNT_S_PER_MEMBER = 0.002
"""Time between two counts of the nodes. A count goes through all members, so large runs count less often."""
INTERVAL_ADAPTATION = 0.1
"""Part of the way by which the mean interval between exchanges moves toward the latest one."""


class GainMeter:
    """The gain as one node knows it."""

    def __init__(self, run: Run, swim: Swim, own_change: Callable[[], OwnChange | None]) -> None:
        """own_change: returns that of the present model; None: the node has no model."""
        self.exchanges = 0
        """Exchanges that have averaged something while the run used the gain; peers count n from this number."""
        self.similarity = Similarity()
        self.interval_steps = 1.0
        """Mean steps of this node between two exchanges of the same parameters."""
        self.ended_by = ""
        """The node of an earlier version with which this node has exchanged; empty: none."""
        self._run = run
        self._swim = swim
        self._own_change = own_change
        self._participants = Participants(swim.self_member.id)
        self._count = (1, 1.0)
        self._counted_at = -math.inf
        self._measured_step = 0
        """This node's step when it last added a cosine."""

    def gain(self) -> Gain:
        """Return the present gain; 1 in a run that does not use it."""
        if self._run.state.adascale is not Mode.ON:
            return Gain()
        now, swim = asyncio.get_running_loop().time(), self._swim
        if now - self._counted_at >= max(COUNT_EVERY_S, COUNT_S_PER_MEMBER * self._count[0]):
            holders = (member for member in swim.live() if member.phase in HOLDING)
            self._participants.update(now, (swim.progress.of(member.id) for member in holders))
            self._count, self._counted_at = self._participants.count(now), now
        return Gain.of(*self._count, self.similarity.value, self.interval_steps)

    def signal(self, chunks: range) -> GainSignal:
        """Return what to send with an exchange of these chunks."""
        own_change = self._own_change()
        if self._run.state.adascale is not Mode.ON or own_change is None:
            return GainSignal()
        return GainSignal(own_change.measure(chunks), self.similarity.value)

    def note(self, report: ExchangeReport) -> None:
        """Learn from an exchange that has ended."""
        own_change = self._own_change()
        if self._run.state.adascale is not Mode.ON or not report.moved or own_change is None:
            return
        sent, received = report.signal_sent, report.signal_received
        if received is None:  # only earlier versions send none; they train at the script's rate, and count all samples
            self.ended_by = report.peer.name
            self._run.note(replace(self._run.state, adascale=Mode.ENDED))
            return
        self.exchanges += 1
        if received.similarity is not None:
            self.similarity.hear(received.similarity)
        step = self._swim.progress.of(self._swim.self_member.id).steps
        measured = cosine(sent.change, received.change) if sent is not None else None
        if measured is not None and step > self._measured_step:
            self.similarity.measure(measured, step - self._measured_step)
            self.interval_steps += INTERVAL_ADAPTATION * (own_change.interval_steps - self.interval_steps)
            self._measured_step = step
