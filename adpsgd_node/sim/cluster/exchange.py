"""Simulate membership and exchanges of a whole cluster on one virtual clock, with faults."""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

from adpsgd_node.core.membership import Member, MembershipConfig, Phase
from adpsgd_node.core.membership.effect import Effect, Joined, MemberChanged
from adpsgd_node.core.membership.event import Leave, PhaseChanged
from adpsgd_node.core.membership.member import MemberState
from adpsgd_node.ids import Address, NodeId
from adpsgd_node.sim.cluster.exchange_counters import ExchangeCounters
from adpsgd_node.sim.cluster.gossip import SimulatedGossip
from adpsgd_node.sim.cluster.membership import MemberProcess, MembershipSimulation
from adpsgd_node.sim.cluster.network import Link
from adpsgd_node.sim.cluster.node import ExchangeNode
from adpsgd_node.sim.cluster.setup import ExchangeSetup
from adpsgd_node.sim.cluster.transport import Process, SimulatedTransport

PREPARING_MAX_S = 1.0
"""Longest time in seconds from joining to the first step: the training script starts, and receives a model."""
DRAIN_LIMIT_S = 10.0
"""Longest time in seconds for which a leaving node waits until its exchanges have ended or are resolved."""
DRAIN_POLL_S = 0.1
LINGER_S = 0.5
"""Seconds for which a node that has left still answers, before its process ends."""


@dataclass(frozen=True, slots=True)
class Participant:
    """One process with its exchanges and its training steps."""

    life: MemberProcess
    process: Process
    node: ExchangeNode
    gossip: SimulatedGossip


@dataclass(frozen=True, slots=True)
class DepartedNode:
    """A node that has left, and the members that it listed as live: with these, it had resolved all exchanges."""

    participant: Participant
    reconciled_with: frozenset[NodeId]


class ExchangeSimulation(MembershipSimulation):
    """A deterministic cluster that trains: its parameters are integers, its protocol code is that of real nodes."""

    def __init__(
        self,
        seed: int = 0,
        config: MembershipConfig | None = None,
        link: Link | None = None,
        *,
        setup: ExchangeSetup | None = None,
        node_type: type[ExchangeNode] = ExchangeNode,
        trace: Callable[[str], None] | None = None,
        counts_progress: bool = False,
    ) -> None:
        super().__init__(seed, config, link, counts_progress=counts_progress)
        self.setup = setup or ExchangeSetup()
        self.tally = ExchangeCounters()
        self.transport = SimulatedTransport(
            self.clock, self.network, random.Random(f"{seed} streams"), self._process_at
        )
        self._node_type = node_type
        self._trace = trace
        self._participants: dict[NodeId, Participant] = {}
        self.left: dict[NodeId, DepartedNode] = {}
        """Nodes that left with all exchanges resolved."""
        self._rng = random.Random(f"{seed} processes")

    def of(self, life: MemberProcess) -> Participant:
        """Return the participant of a process; it is created at the first call."""
        participant = self._participants.get(life.id)
        if participant is None:
            participant = self._participants[life.id] = self._participate(life)
        return participant

    def participants(self) -> list[Participant]:
        """Return the participants of all running processes."""
        return [self.of(life) for life in self.running()]

    def note(self, text: str) -> None:
        """Add a line to the transcript, if one is written."""
        if self._trace is not None:
            self._trace(f"{self.clock.now:.3f} {text}")

    def crash(self, life: MemberProcess) -> None:
        super().crash(life)
        vanish = self._rng.random() < 0.5  # then nothing at its address answers, not even that the process is gone
        self.note(f"{life.id} ends" + (", and its machine with it" if vanish else ""))
        participant = self.of(life)
        self.transport.crash(participant.process, vanish=vanish)
        self.tally.initiator_crashed += len(participant.node.outbound)

    def pause(self, life: MemberProcess) -> None:
        super().pause(life)
        self.note(f"{life.id} is stopped")

    def resume(self, life: MemberProcess) -> None:
        process = self.of(life).process
        self.note(f"{life.id} goes on")
        if self._rng.random() < 0.5:  # its timers may run before or after it reads the waiting messages
            life.paused = False
            process.run_overdue_timers()
        super().resume(life)
        process.run_overdue_timers()

    def partition(self, *sides: Sequence[MemberProcess]) -> None:
        super().partition(*sides)
        self.note("cut apart: " + " | ".join(" ".join(str(life.id) for life in side) for side in sides))

    def tear(self, life: MemberProcess) -> None:
        """Reset every connection of a process."""
        count = self.transport.tear(self.of(life).process)
        self.note(f"{life.id} loses {count} streams")

    def leave(self, life: MemberProcess) -> None:
        """Shut a node down in order: accept no more exchanges, resolve the old ones, announce the departure, end."""
        participant = self.of(life)
        if not participant.node.stopping:
            self.note(f"{life.id} drains")
            participant.node.stopping = True
            participant.gossip.stop()
            self._drain(participant, self.clock.now + DRAIN_LIMIT_S)

    def on_effect(self, life: MemberProcess, effect: Effect) -> None:
        match effect:
            case MemberChanged(member, before):
                self._member_changed(self.of(life), member, before)
            case Joined():
                self._joined(self.of(life))
            case _:
                pass

    def _participate(self, life: MemberProcess) -> Participant:
        """Create the part of a process that trains and exchanges."""
        self.note(f"{life.id} starts at {life.address}")
        process = Process(life, self.clock)
        rng = random.Random(f"{self.seed} {life.id} exchanges")
        address_of = partial(_address_of, life)
        trace = None if self._trace is None else self.note
        optional_rng = random.Random(f"{self.seed} {life.id} further")
        node = self._node_type(process, self.transport, self.setup, self.tally, rng, address_of, trace, optional_rng)
        return Participant(life, process, node, SimulatedGossip(node, rng))

    def _process_at(self, address: Address) -> Process | None:
        life = self.life_at(address)
        return None if life is None else self.of(life).process

    def _joined(self, participant: Participant) -> None:
        """Make a node that has joined begin to train after a while, as its script starts and receives a model."""
        if participant.life.swim.self_member.phase is Phase.JOINING:
            participant.process.after(self._rng.uniform(0.0, PREPARING_MAX_S), self._train, participant)

    def _train(self, participant: Participant) -> None:
        """Make a node begin to train, unless it does already or has left."""
        own = participant.life.swim.self_member
        if own.phase is Phase.JOINING and own.live:
            participant.node.begin()
            self.tell(participant.life, PhaseChanged(Phase.TRAINING))
            participant.gossip.members_changed()
            participant.gossip.begin()

    def _member_changed(self, participant: Participant, member: Member, before: Member | None) -> None:
        """Inform a node's exchanges that it has learned of a new, restarted, dead or departed member."""
        if before is None or (before.id, before.state) != (member.id, member.state):
            self.note(f"{participant.life.id} holds {member.id} {member.state.name.lower()}")
        if before is not None and before.id != member.id:
            participant.node.peer_over(before.id)
        if member.live:
            self._joined(participant)
        elif member.state is MemberState.LEFT:
            participant.node.peer_over(member.id)
        else:
            participant.node.peer_dead(member.id)
        participant.gossip.members_changed()

    def _drain(self, participant: Participant, until: float) -> None:
        """Make a node leave once its exchanges have ended and are resolved, or at the time `until`."""
        node, life = participant.node, participant.life
        clean = not node.busy and not node.engine.has_unreconciled_live_peer()
        if not clean and self.clock.now < until:
            participant.process.after(DRAIN_POLL_S, self._drain, participant, until)
            return
        self.note(f"{life.id} leaves")
        if clean:
            self.left[life.id] = DepartedNode(participant, frozenset(member.id for member in life.swim.live()))
        self.tell(life, Leave())
        participant.process.after(LINGER_S, self.crash, life)


def _address_of(life: MemberProcess, node: NodeId) -> Address | None:
    """Return the address of a node that the process `life` lists as live; None if it does not."""
    return next((member.address for member in life.swim.live() if member.id == node), None)
