"""Simulate nodes that learn: steps lower a loss, stale models are replaced, and a node with a bad loss is left out.

The best parameters are zeros. A copy of a model takes time, but no messages.
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import cached_property

from adpsgd_node.core.age import Ages
from adpsgd_node.core.exchange.frame import Decline, DeclineReason, ExchangeEnd, Open, Outcome
from adpsgd_node.core.membership import MembershipConfig
from adpsgd_node.core.membership.event import Advanced, Effect, MemberChanged
from adpsgd_node.core.outlier import LossWatch
from adpsgd_node.core.run.progress import ProgressEntry
from adpsgd_node.ids import NodeId
from adpsgd_node.sim.cluster.exchange import ExchangeSimulation, Participant
from adpsgd_node.sim.cluster.membership import MemberProcess
from adpsgd_node.sim.cluster.network import Link
from adpsgd_node.sim.cluster.node import LONGEST_WAIT_S, STEP_RANGE, ExchangeNode, SimulatedResponse
from adpsgd_node.sim.cluster.setup import ExchangeSetup
from adpsgd_node.sim.cluster.transport import StreamEnd, StreamEvent

RATE = 0.01
LEAST_LOSS = 100.0
"""Loss of the best parameters, in squares of the noise of a step."""
CHUNKS = 12
"""With fewer parameters, the loss would vary too much."""
BATCH = 8
COPY_S = 1.0


@dataclass(frozen=True, slots=True)
class _Checkpoint:
    values: list[int]
    progress: tuple[ProgressEntry, ...]
    members: frozenset[str]


class Learner(ExchangeNode):
    """One node that learns, and drives `core.age` as `daemon.joining.renewal` does."""

    simulation: LearningSimulation
    rate = RATE
    copying = left_out = False
    steps = 0
    renewed_at = -math.inf

    @cached_property
    def ages(self) -> Ages:
        return Ages(self.id, self.process.life.swim.progress)

    @cached_property
    def losses(self) -> LossWatch:
        return LossWatch()

    @property
    def loss(self) -> float:
        return LEAST_LOSS + sum((value / STEP_RANGE) ** 2 for value in self.replica.values) / CHUNKS

    @property
    def sound(self) -> bool:
        """Whether its model may reach others."""
        return self.ready and not (self.copying or self.left_out)

    def begin(self) -> None:
        """Copy a peer's model. Without one, go on from the checkpoint."""
        if donors := [one for one in self.simulation.learners() if one.sound and not one.process.life.paused]:
            self._take(donors[0])
        else:
            saved = self.simulation.checkpoint or _Checkpoint(self.replica.values, (), frozenset())
            self.replica.write(saved.values)
            self.process.life.swim.progress.hear(saved.progress)
            self.ages.took_model()
            self.ages.resumed(saved.progress, saved.members)
            self.ages.note_members(self.process.life.swim.live(), self.now)
        super().begin()

    def step(self, rng: random.Random) -> None:
        if self.left_out:
            return
        noise = int(STEP_RANGE * self.rate / RATE)
        self.replica.write([int(v * (1 - self.rate)) + rng.randrange(-noise, noise) for v in self.replica.values])
        self.steps += 1
        self.simulation.tell(self.process.life, Advanced(self.steps, self.steps * BATCH))
        self.losses.note(self.loss, others := [peer.loss for peer in self._peers() if peer.sound])
        if self.losses.high is not None and len(others) > 1:
            self.note("is left out")
            self.left_out = True

    def may_exchange_with(self, peer: NodeId) -> bool:
        return self.sound and super().may_exchange_with(peer)

    def completed(self, open_: Open) -> Open:
        own, verdict = self.process.life.swim.progress.of(self.id), self.ages.of(open_.responder, self.now)
        return replace(open_, progress=(own,), copied=self.ages.copied, staleness=verdict)

    def judge(self, open_: Open) -> Decline | None:
        self.process.life.swim.progress.hear(open_.progress)
        if self.sound and self.ages.refuses(open_.initiator, open_.copied, self.now):
            return Decline(DeclineReason.STALE, "")
        if self.ages.is_stale(open_.staleness):
            self._renew(open_.initiator)
        return None if self.sound else Decline(DeclineReason.BUSY, "")

    def opened(self, end: StreamEnd, event: StreamEvent, *, waited: bool = False) -> None:
        if waited and self.now < self.renewed_at + LONGEST_WAIT_S:  # a daemon breaks off those that wait, too
            end.cancel()
        else:
            super().opened(end, event, waited=waited)

    def initiation_ended(self, peer: NodeId, ended: Callable[[Outcome], None], how: ExchangeEnd) -> None:
        super().initiation_ended(peer, ended, how)
        if how.decline is not None and how.decline.reason is DeclineReason.STALE:
            self._renew(peer)
        elif how.applied:
            self.ages.exchanged()

    def response_ended(self, response: SimulatedResponse, ended: ExchangeEnd) -> None:
        super().response_ended(response, ended)
        if ended.applied:
            self.ages.exchanged()

    def _peers(self) -> list[Learner]:
        """Return the nodes that this one lists as live, and that run."""
        live = {member.id for member in self.process.life.swim.live()} - {self.id}
        return [node for node in self.simulation.learners() if node.id in live]

    def _renew(self, donor: NodeId) -> None:
        if self.sound:
            self.copying, self.renewed_at = True, self.now
            self.break_off("the model is stale")
            self.process.after(COPY_S, self._copied, donor)

    def _copied(self, donor: NodeId) -> None:
        self.copying = False
        for peer in self._peers():
            if peer.id == donor and peer.sound:
                self._take(peer)

    def _take(self, donor: Learner) -> None:
        self.note(f"copies the model of {donor.id}")
        self.replica.write(donor.replica.values)
        self.process.life.swim.progress.hear(donor.process.life.swim.progress.entries())
        self.ages.inherit(donor.ages.stale_peers(self.now))
        self.ages.took_model()
        self.ages.note_members(self.process.life.swim.live(), self.now)


class LearningSimulation(ExchangeSimulation):
    """A cluster of learners."""

    def __init__(
        self,
        seed: int,
        config: MembershipConfig,
        link: Link,
        *,
        setup: ExchangeSetup,
        trace: Callable[[str], None] | None = None,
    ) -> None:
        setup = replace(setup, chunk_count=CHUNKS, step_interval_s=0.5)
        super().__init__(seed, config, link, setup=setup, node_type=Learner, trace=trace, counts_progress=True)
        self.checkpoint: _Checkpoint | None = None
        self._learners: dict[NodeId, Learner] = {}

    def learners(self) -> list[Learner]:
        """Return those that run, also if they are paused."""
        return [self._learners[participant.life.id] for participant in self.participants()]

    def save(self, node: Learner) -> None:
        """Keep a node's model as the checkpoint from which the run begins again."""
        swim = node.process.life.swim
        members = frozenset(member.name for member in swim.live())
        self.checkpoint = _Checkpoint(list(node.replica.values), swim.progress.entries(), members)

    def on_effect(self, life: MemberProcess, effect: Effect) -> None:
        super().on_effect(life, effect)
        if isinstance(effect, MemberChanged):
            self._learners[life.id].ages.member_changed(effect.member, life.swim.live(), self.clock.now)

    def _participate(self, life: MemberProcess) -> Participant:
        participant = super()._participate(life)
        assert isinstance(participant.node, Learner)
        participant.node.simulation, self._learners[life.id] = self, participant.node
        return participant
