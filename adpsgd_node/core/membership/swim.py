"""Run the SWIM membership protocol (Das, Gupta, Motivala 2002): pass events and timers to the parts that handle them.

The machine is pure: time and randomness are passed in, and everything that it wants done is returned as effects. Its
driver calls `start` once, `handle` with each event, and `expire` whenever `deadline` has passed.
"""

from __future__ import annotations

import bisect
import itertools
import math
import random
from collections.abc import Callable, Sequence

from adpsgd_node.core.membership.config import MembershipConfig
from adpsgd_node.core.membership.contact import Contacts
from adpsgd_node.core.membership.event import (
    Advanced,
    AskToJoin,
    Effect,
    EndVoted,
    Event,
    JoinAnswered,
    JoinFailed,
    JoinRefused,
    Leave,
    LoopLagged,
    MemberChanged,
    NameInUse,
    PacketDelivered,
    PacketReceived,
    PhaseChanged,
    ReachChanged,
    Refuted,
    Rejected,
    Reported,
    SeedsResolved,
)
from adpsgd_node.core.membership.health import Health
from adpsgd_node.core.membership.join import Joining, admission, explain_refusal, mismatch
from adpsgd_node.core.membership.member import HOLDING, Member, MemberState
from adpsgd_node.core.membership.monitor import Mailboxes, Monitor, turn_s
from adpsgd_node.core.membership.namesake import challenge
from adpsgd_node.core.membership.packet import (
    Ack,
    JoinRequest,
    JoinResponse,
    Packet,
    Ping,
    PingRequest,
    Refusal,
    RefusalReason,
)
from adpsgd_node.core.membership.probe import PingRelay, Prober
from adpsgd_node.core.membership.roster import Identity, Roster
from adpsgd_node.core.membership.schedule import (
    AckOverdue,
    JoinDue,
    ProbeDue,
    ProbeOver,
    ReconnectDue,
    RelayLate,
    RelayOver,
    SuspicionOver,
    SyncDue,
    Timer,
    TimerQueue,
)
from adpsgd_node.core.membership.sync import Syncing, UrgentGossip
from adpsgd_node.core.run.progress import ProgressCounter, ProgressEntry
from adpsgd_node.core.run.run_state import Run
from adpsgd_node.ids import Address, NodeId

_FEW = 16
"""In a run of up to this many members, each tries to reach dead members at the configured interval."""

_TURNS_PER_PACKET = 5
"""About so many turns of the event loop pass until a packet is sent, or read. A late loop is late in each."""


class Swim:
    """One node's knowledge of which nodes take part in the run."""

    def __init__(
        self,
        identity: Identity,
        config: MembershipConfig,
        rng: random.Random,
        *,
        seeds: Sequence[Address] = (),
        resolving: bool = False,
        progress: ProgressCounter | None = None,
        run: Run | None = None,
    ) -> None:
        """resolving: some seeds are names. `ResolveSeeds` then asks the driver to look them up."""
        self._identity = identity
        self._config = config
        self._rng = rng
        self._has_had_model = False
        self._schedule = TimerQueue()
        self.progress = ProgressCounter(owner=identity.id) if progress is None else progress
        # reserves the place of this node's entry while there is one
        self.progress.merge([ProgressEntry(identity.id, 0, 0)])
        self.run = Run() if run is None else run
        self._health = Health()
        self._roster = Roster(identity, config, rng, self.progress, self.run, self._schedule, self._health)
        sequence = itertools.count(1)
        self._monitor = Monitor(self._roster, config, self._health)
        self._prober = Prober(self._roster, self._schedule, config, rng, sequence, self._health, self._monitor)
        self._relay = PingRelay(self._roster, self._prober, self._schedule, config, sequence)
        self._syncing = Syncing(self._roster, self._schedule, config, rng)
        self._urgent_gossip = UrgentGossip(self._roster, config, rng)
        own = None if identity.outbound_only else identity.address
        self._joining = Joining(own, seeds, self._schedule, config, rng, resolving=resolving)
        self._reunite_after = 0.0
        self._ran_at = 0.0
        """Time of the latest event or timer."""
        self._live: tuple[tuple[Member, ...], Member | None, tuple[Member, ...]] = ((), None, ())
        """Result of `live`, after the other members and the own record of which it consists."""
        self._mailboxes = Mailboxes()
        self.contacts = Contacts(config.max_members)
        self._uninformed: set[NodeId] = set()
        self._caller: Member | None = None
        """Sender of the packet that is being processed."""
        self.last_data: Callable[[NodeId], float] = lambda _: -math.inf
        """Returns when a member last sent data other than packets, such as its model. That can fill its link for long,
        and make its answers late."""

    @property
    def self_member(self) -> Member:
        """This node's record as it tells it to the others."""
        return self._roster.own

    @property
    def joined(self) -> bool:
        """Whether this node has joined the run."""
        return self._joining.joined

    @property
    def health(self) -> int:
        """How slow this node seems to be itself, from 0 (healthy) to `MAX_HEALTH`."""
        return self._health.score

    @property
    def slowness(self) -> float:
        """How many times longer than usual it takes at present to find a dead member."""
        return self._health.slowness

    @property
    def packet_timeout_s(self) -> float:
        """Seconds after which a packet that has not arrived is of no use to a probe any more."""
        return (self._config.ack_timeout_s + self._config.indirect_timeout_s) * self._health.slowness

    def live(self) -> tuple[Member, ...]:
        """Return the members that are ALIVE or SUSPECT, this node included until it leaves, sorted by name."""
        others, own = self._roster.table.live(), self._roster.own
        if self._live[0] is not others or self._live[1] is not own:
            self._live = others, own, _with_member(others, own) if own.live else others
        return self._live[2]

    def members(self) -> tuple[Member, ...]:
        """Return all remembered members, including this node and dead ones, sorted by name."""
        return _with_member(self._roster.table.members(), self._roster.own)

    def gone_since(self, name: str) -> float | None:
        """Return since when a member is dead or has left; None if it is alive or unknown."""
        return self._roster.table.departed_since(name)

    def join_request(self) -> JoinRequest:
        """Return the request to send for `AskToJoin`. Once this node has joined, it contains all known members."""
        return JoinRequest(
            protocol=self._identity.protocol,
            run_id=self._identity.run_id,
            source=self._roster.own,
            progress=self.progress.entries(),
            members=self._roster.table.members() if self.joined else (),
            run=self.run.state,
        )

    def start(self, now: float) -> tuple[Effect, ...]:
        """Start to look for the run, and to probe members."""
        self._ran_at = now
        self._prober.start(now)
        self._syncing.start(now)
        self._schedule.add(now + self._config.reconnect_interval_s, ReconnectDue())
        return tuple(self._joining.start(now))

    def deadline(self) -> float | None:
        """Return when to call `expire`; None after `Leave`."""
        due, slowness = self._schedule.earliest(), self._health.slowness
        return None if due is None else due + max(0.0, due - self._ran_at) * (slowness - 1)

    def expire(self, now: float) -> tuple[Effect, ...]:
        """Process all timers that are due."""
        if self._roster.own.state is MemberState.LEFT:
            return ()
        self._keep_time(now)
        effects: list[Effect] = []
        while (timer := self._schedule.pop(now)) is not None:
            effects += self._expire_one(timer, now)
        return self._add_follow_ups(effects, now)

    def handle(self, event: Event, now: float) -> tuple[Effect, ...]:
        """Process one event."""
        if self._roster.own.state is MemberState.LEFT:
            return self._handle_after_leaving(event)
        self._keep_time(now)
        effects: list[Effect] = []
        own = self._roster.own
        match event:
            case PacketReceived(packet):
                effects = self._receive(packet, now)
            case JoinAnswered(seed, response):
                effects = self._hear_answer(seed, response, now)
            case JoinFailed(seed, reason):
                effects = self._joining.failed(seed, reason, now)
            case PhaseChanged(phase, compared):
                self._roster.enter(phase, compared)
                self._has_had_model |= phase in HOLDING
                effects = self._urgent_gossip.announce(own, self._health.slowness)
            case EndVoted(vote):
                self._roster.vote_end(vote)
                effects = self._urgent_gossip.announce(own, self._health.slowness)
            case ReachChanged(outbound_only):
                self._roster.change_reach(outbound_only=outbound_only)
            case Advanced(steps, samples, extra, exchanges):
                self.progress.merge([ProgressEntry(self._identity.id, steps, samples, extra, exchanges)])
            case Reported(report):
                self._roster.report = report
            case SeedsResolved(addresses, unresolved):
                effects = self._joining.resolved(addresses, unresolved, now)
            case LoopLagged(seconds):
                self._health.delayed(_TURNS_PER_PACKET * seconds / (self._config.ack_timeout_s / 2))
            case PacketDelivered(seconds):
                self._health.delayed(seconds / (self._config.ack_timeout_s / 2))
            case Leave(failed):
                return self._leave(failed=failed)
        return self._add_follow_ups(effects, now)

    def answer_join(self, request: JoinRequest, now: float) -> tuple[JoinResponse, tuple[Effect, ...]]:
        """Answer a node that asks to join: admit it and send all that is known here, or say why not."""
        refusal, holder = admission(request, self._roster)
        if refusal is not None:
            if holder is not None:
                self._prober.prioritize(holder.name)  # if the holder is dead, this soon shows it and frees the name
            members = () if holder is None else (holder,)
            suspected = () if holder is None else self._add_follow_ups(challenge(holder, self._roster, now), now)
            return JoinResponse(refusal=refusal, source=self._roster.own, members=members), suspected
        self._keep_time(now)
        self.progress.hear(request.progress)
        self.run.hear(request.run)
        effects = [
            *self._roster.learn(request.source, now, first_hand=True),
            *self._merge(request.members, now, tell=True),
        ]
        response = JoinResponse(
            refusal=None,
            source=self._roster.own,
            members=self._roster.table.members(),
            progress=self.progress.entries(),
            run=self.run.state,
        )
        return response, self._add_follow_ups(effects, now)

    def ask_other_seeds(self) -> tuple[Effect, ...]:
        """After joining nodes without a model, ask further seeds at once: these may train the run already."""
        return () if self._is_begun() else tuple(self._joining.ask_unreached_seeds(self._reached))

    def collect(self, caller: NodeId) -> tuple[Packet, ...]:
        """Remove and return the packets for an outbound-only member that is calling, including the answer to it."""
        self._uninformed.discard(caller)
        return self._mailboxes.take(caller)

    @property
    def uninformed_count(self) -> int:
        """Number of outbound-only members that have not called yet to hear that this node has left."""
        return len(self._uninformed)

    @property
    def call_cycle_s(self) -> float:
        """Seconds until each outbound-only member that is alive has called."""
        return turn_s(self._config) + self._config.ack_timeout_s

    def _expire_one(self, timer: Timer, now: float) -> list[Effect]:
        """Pass a timer that is due to the part that has set it."""
        match timer:
            case ProbeDue():
                return [*self._prober.advance(now), *self._monitor.review(now)]
            case AckOverdue():
                return self._prober.ask_relays(timer, now)
            case ProbeOver():
                return self._prober.give_up(timer, now, self._sends_data)
            case RelayLate():
                return self._relay.report(timer)
            case RelayOver():
                self._relay.forget(timer)
                return []
            case SuspicionOver(node) if self._roster.suspect(timer) is not None and self._sends_data(node, now):
                self._schedule.add(now + self._config.minimum_suspicion_s, timer)
                return []
            case SuspicionOver():
                return self._roster.declare_dead(timer, now)
            case ReconnectDue():
                return self._reconnect(now)
            case SyncDue():
                return self._syncing.due(timer, now)
            case JoinDue():
                return self._joining.due(timer, now)

    def _sends_data(self, node: NodeId, now: float) -> bool:
        """Return whether a member has sent data so recently that it must be alive."""
        return now - self.last_data(node) < self._config.minimum_suspicion_s

    def _receive(self, packet: Packet, now: float) -> list[Effect]:
        """Learn what a packet says about members and the run, and answer it."""
        wrong = mismatch(packet, self._identity)
        if wrong is not None:
            return [Rejected(wrong.reason, packet.source, wrong.detail)]
        source = packet.source
        if source.id == self._identity.id and source.address == self._identity.address:
            return []
        self._caller = source
        if source.outbound_only:
            self._monitor.heard(source, now)
        if self._prober.asking:
            self._prober.heard(source.name)
        effects = self._roster.learn(source, now, first_hand=True)
        self.contacts.note(source.id, packet.report, now)
        table = self._roster.table
        for update in packet.updates:
            if table.has_departed:
                self._prober.recheck_dead(update)
            effects += self._roster.learn(update, now)
        self.progress.hear(packet.progress)
        self.run.hear(packet.run)
        answer = self._answer(packet, now)
        # The sender must hear at once, not with the next probe, that it is believed dead or that this node is not.
        if not answer and (self._refutes(effects) or self._roster.contradicting_record(source)):
            answer = [self._roster.compose(source.id, source.address, None)]
        return [*effects, *answer]

    @staticmethod
    def _refutes(effects: list[Effect]) -> bool:
        """Return whether this node has just refuted that it is suspect, dead or gone."""
        return any(isinstance(effect, Refuted) for effect in effects)

    def _merge(self, claims: Sequence[Member], now: float, *, tell: bool) -> list[Effect]:
        """Learn from another node's member list. tell: whether to pass on what is new."""
        for claim in claims:
            self._prober.recheck_dead(claim)
        return self._roster.merge(claims, now, tell=tell)

    def _answer(self, packet: Packet, now: float) -> list[Effect]:
        """Answer a ping, ping a member for the sender, or end the probe that an ack belongs to."""
        source = packet.source
        match packet.body:
            case Ping(sequence, target) | PingRequest(sequence, target, _) if target == self._identity.id:
                return [self._roster.compose(source.id, source.address, Ack(sequence))]
            case Ping():
                # Meant for an earlier boot, or for another node that had this address: do not acknowledge, but tell who
                # is here.
                return [self._roster.compose(source.id, source.address, None)]
            case PingRequest() as request:
                return self._relay.request(source, request, now)
            case Ack(sequence):
                return [] if self._prober.acknowledge(sequence) else self._relay.acknowledge(sequence)
            case None:
                return []

    def _hear_answer(self, seed: Address, response: JoinResponse, now: float) -> list[Effect]:
        """Process the answer to `AskToJoin`, from a seed or from a member with which this node compares lists."""
        refusal = explain_refusal(response, self._identity)
        if response.source.id == self._identity.id and response.source.address == self._identity.address:
            return self._joining.answered_by_self(seed, now)
        if refusal is not None:
            return [*self._hear_refusal(seed, response, refusal, now), *self._joining.failed(seed, str(refusal), now)]
        self._syncing.answered(seed)
        # A joining node learns what the run knows already. If it queued all of that as updates, new ones would have to
        # wait.
        tell = self.joined
        effects = self._roster.learn(response.source, now, tell=tell, first_hand=True)
        effects += self._merge(response.members, now, tell=tell)
        self.progress.hear(response.progress)
        self.run.hear(response.run)
        return [*effects, *self._joining.accepted(seed, response.source.name)]

    def _hear_refusal(self, seed: Address, response: JoinResponse, refusal: Refusal, now: float) -> list[Effect]:
        """Report why a seed refuses this node, which matters less once it has joined."""
        if refusal.reason is not RefusalReason.NAME_IN_USE:
            # The seed's address may belong to another run by now, which is no reason to leave this one.
            if self.joined and not self._would_split_run(refusal, response.source):
                return [Rejected(refusal.reason, response.source, refusal.detail)]
            return [JoinRefused(refusal, seed)]
        holder = next(iter(response.members), None)
        if self.joined and holder is not None:
            return self._roster.learn(holder, now)  # a conflict between two other nodes, found by asking a seed again
        return [NameInUse(refusal.detail, seed, holder)]

    def _would_split_run(self, refusal: Refusal, refuser: Member) -> bool:
        """Return whether a node of another protocol trains the run, which this node is about to begin a second time.

        That happens when nodes are upgraded one by one: the first machine has no seeds, and new pods admit each other.
        """
        return refusal.reason is RefusalReason.PROTOCOL and refuser.phase in HOLDING and not self._is_begun()

    def _is_begun(self) -> bool:
        """Return whether this node has had the run's model, or a live member has it."""
        return self._has_had_model or any(member.phase in HOLDING for member in self.live())

    def _reconnect(self, now: float) -> list[Effect]:
        """Try to reach dead members, and seeds without a known live member; schedule the next attempt."""
        crowd = max(1.0, self._roster.live_count / _FEW)
        wait_s = self._config.reconnect_interval_s * crowd * self._rng.uniform(0.75, 1.25)
        self._schedule.add(now + wait_s, ReconnectDue())
        self._roster.table.purge(now)
        return [*self._prober.ping_dead(now), *self._joining.ask_unreached_seeds(self._reached)]

    def _reached(self, seed: Address, name: str | None) -> bool:
        """Return whether a live member is known at a seed, by its address or by the name that answered there last."""
        known = None if name is None else self._roster.table.get(name)
        return (known is not None and known.live) or self._roster.table.lives_at(seed)

    def _reunite(self, effects: Sequence[Effect], now: float) -> list[Effect]:
        """Compare member lists with a member that was declared dead and is alive, as it was rarely cut off alone.

        Its side believes this side dead, and the other way round. The comparison tells all of them, and they refute.
        """
        back = [effect.member for effect in effects if isinstance(effect, MemberChanged) and _returned(effect)]
        dialable = [member for member in back if not member.outbound_only]
        if not dialable or now < self._reunite_after:
            return []
        self._reunite_after = now + self._config.probe_interval_s
        return [AskToJoin(self._rng.choice(dialable).address), *self._prober.ping_dead(now)]

    def _add_follow_ups(self, effects: list[Effect], now: float) -> tuple[Effect, ...]:
        """Return `effects` with what follows from them: urgent gossip, and a search for nodes if this one is alone."""
        if effects:
            self._prober.insert_new(effects)
            urgent = self._urgent_gossip.spread(effects, now, self._health.slowness)
            effects = [*effects, *urgent, *self._reunite(effects, now)]
        alone = not self._roster.table.dialable_count
        return self._divert_to_mailboxes([*effects, *self._joining.seek_if_alone(alone, now)])

    def _divert_to_mailboxes(self, effects: list[Effect]) -> tuple[Effect, ...]:
        """Keep the packets for members that nobody can call until these call; return all other effects."""
        caller, self._caller = self._caller, None
        return tuple(self._mailboxes.divert(effects, caller, self._roster.table))

    def _leave(self, *, failed: bool) -> tuple[Effect, ...]:
        """Leave the run: tell a few members, and those that call this node. failed: whether the script has failed."""
        self._schedule.clear()
        peers = [member for member in self._roster.table.live() if not member.outbound_only]
        callers = self._monitor.callers()
        self._roster.leave(failed=failed)
        informed = self._rng.sample(peers, min(self._config.leave_announcements, len(peers)))
        self._uninformed = {caller.id for caller in callers}
        return self._divert_to_mailboxes(
            [self._roster.compose(member.id, member.address, None) for member in (*informed, *callers)]
        )

    def _handle_after_leaving(self, event: Event) -> tuple[Effect, ...]:
        """Answer pings until the process ends. The answer says that this node has left."""
        if isinstance(event, PacketReceived) and mismatch(event.packet, self._identity) is None:
            match event.packet.body:
                case Ping(sequence, target) if target == self._identity.id:
                    self._caller = source = event.packet.source
                    return self._divert_to_mailboxes([self._roster.compose(source.id, source.address, Ack(sequence))])
        return ()

    def _keep_time(self, now: float) -> None:
        """Delay all timers by the time in which this process was slow, or paused (SIGSTOP, a suspended machine).

        Packets that arrived meanwhile may still be unread. If the timers were not delayed, this node would declare all
        others dead.
        """
        due = self.deadline()
        paused_s = now - due if due is not None and now - due > self._config.pause_tolerance_s else 0.0
        lost_s = paused_s + self._health.elapse(max(0.0, now - paused_s - self._ran_at))
        self._ran_at = now
        if lost_s:
            self._schedule.postpone(lost_s)
            self._roster.postpone(lost_s)
            self._monitor.postpone(lost_s)


def _with_member(members: tuple[Member, ...], member: Member) -> tuple[Member, ...]:
    """Return members that are sorted by name with a further one in its place."""
    place = bisect.bisect(members, member.name, key=lambda each: each.name)
    return (*members[:place], member, *members[place:])


def _returned(change: MemberChanged) -> bool:
    """Return whether a boot that was declared dead is now believed alive."""
    member, before = change.member, change.before
    return before is not None and before.state is MemberState.DEAD and member.live and before.id == member.id
