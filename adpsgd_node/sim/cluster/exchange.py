"""Simulate membership and exchanges of a whole cluster on one virtual clock, with faults.

`SimulatedGossip` makes the training steps of each node, and starts the node's exchanges by the rules of
`daemon.exchange.gossip`.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

from adpsgd_node.core.algorithms.ad_psgd import (
    Activity,
    ActivityChanged,
    AdPsgd,
    Event,
    ExchangeEnded,
    NeighborRenewed,
    NeighborsChanged,
    StartExchange,
    Stepped,
)
from adpsgd_node.core.exchange.frame import Outcome
from adpsgd_node.core.membership import Member, MembershipConfig, Phase
from adpsgd_node.core.membership.event import Effect, Joined, Leave, MemberChanged, PhaseChanged
from adpsgd_node.core.membership.member import HOLDING, MemberState
from adpsgd_node.core.topology import topology_named
from adpsgd_node.ids import Address, NodeId
from adpsgd_node.sim.clock import Timer
from adpsgd_node.sim.cluster.membership import MemberProcess, MembershipSimulation
from adpsgd_node.sim.cluster.network import Link
from adpsgd_node.sim.cluster.node import ExchangeNode
from adpsgd_node.sim.cluster.setup import ExchangeCounters, ExchangeSetup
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


class SimulatedGossip:
    """The steps of one node, and the exchanges it starts."""

    def __init__(self, node: ExchangeNode, rng: random.Random) -> None:
        self.completed_at = -1.0
        """Time at which this node last completed an exchange that it had started; see `ExchangeNode.served_at` for the
        others."""
        self._node = node
        self._rng = rng
        self._topology = topology_named(node.setup.topology)
        self._policy = AdPsgd(exchanges_per_step=1.0, rng=rng)
        self._ids: dict[str, NodeId] = {}
        self._neighbors: tuple[str, ...] = ()
        self._timer = Timer(node.process.at, self._expire)
        self._stepping = False

    def begin(self) -> None:
        """Start stepping and exchanging."""
        self._stepping = True
        self._post(ActivityChanged(Activity.STEPPING))
        self._node.process.after(self._pause_s(), self._step)

    def stop(self) -> None:
        """Start no more steps and exchanges; running exchanges continue."""
        self._stepping = False
        self._post(ActivityChanged(Activity.STOPPED))

    def members_changed(self) -> None:
        """Compute the neighbors among the members that hold the model."""
        live = self._node.process.life.swim.live()
        before, self._ids = self._ids, {member.name: member.id for member in live}
        for name in before:
            if name in self._neighbors and before[name] != self._ids.get(name):
                self._post(NeighborRenewed(name))
        names = self._topology.placed([member.name for member in live if member.phase in HOLDING])
        own = self._node.id.name
        uncalled = {member.name for member in live if member.outbound_only}
        neighbors = self._topology.neighbors(names, own) if own in names else ()
        self._neighbors = tuple(name for name in neighbors if name not in uncalled)
        self._post(NeighborsChanged(self._neighbors))

    def _step(self) -> None:
        """Make one training step, start the exchanges that it makes due, and schedule the next step."""
        if self._stepping:
            self._node.step(self._rng)
            self._node.replace_model()
            self._exchange_further()
            self._post(Stepped(1))
            self._node.process.after(self._pause_s(), self._step)

    def _exchange_further(self) -> None:
        """Start exchanges besides those of the policy, as D-PSGD does with all neighbors in a round."""
        if self._node.setup.at_once == 1 or not self._node.outbound:
            return
        for member in self._node.process.life.swim.live():
            room = len(self._node.outbound) < self._node.setup.at_once
            if room and member.name in self._neighbors and self._node.may_exchange_with(member.id):
                self._node.initiate(member, lambda _: None)

    def _pause_s(self) -> float:
        """Return a random time until the next step."""
        return self._node.setup.step_interval_s * self._rng.uniform(0.5, 1.5)

    def _post(self, event: Event) -> None:
        self._carry_out(self._policy.handle(event, self._node.now))

    def _carry_out(self, actions: tuple[StartExchange, ...]) -> None:
        """Start the exchanges that the policy asks for, and set the timer to the policy's deadline."""
        for action in actions:
            self._node.process.after(0.0, self._exchange, action.peer)
        self._timer.set(self._policy.deadline())

    def _expire(self) -> None:
        """Start the exchanges that the policy has postponed until now."""
        due = self._policy.deadline()
        self._carry_out(self._policy.expire(self._node.now) if due is not None and due <= self._node.now else ())

    def _exchange(self, name: str) -> None:
        """Start an exchange with a neighbor; report it to the policy as failed if that is not possible now."""
        live = self._node.process.life.swim.live()
        member = next((member for member in live if member.name == name), None)
        busy = len(self._node.outbound) >= self._node.setup.at_once
        if member is None or member.outbound_only or busy or not self._node.may_exchange_with(member.id):
            self._post(ExchangeEnded(name, Outcome.UNREACHABLE))
            return
        self._node.initiate(member, lambda outcome: self._ended(name, outcome))

    def _ended(self, name: str, outcome: Outcome) -> None:
        if outcome is Outcome.COMPLETE:
            self.completed_at = self._node.now
        self._post(ExchangeEnded(name, outcome))
