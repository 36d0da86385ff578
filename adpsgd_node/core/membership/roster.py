"""Store what this node believes about all members, itself included, and pass it on.

A *claim* is a statement about a member, such as that it is alive or suspect. `Roster` decides with three helpers what
to do with each claim that it hears.

`credible` limits what one member can make others believe about a third one. A member has first-hand knowledge only of
itself; about others it passes on what it heard. So a claim that only the third member could make is not believed from
others if it would silence that member.

`Suspicions` computes how long a suspect has to refute: the more members found it silent, the shorter (Lifeguard:
Dadgar, Phillips, Currey 2018, arXiv 1707.00788, section 4.B). A single accuser may itself be at fault, so its suspect
gets the longest time. Each further member whose own probe failed shortens the time. Repeating gossip does not count, as
every node passes on the same accusation. This is why a claim names its accuser.

`Dissemination` queues the updates that packets carry: the least sent first, and each only a few times.
"""

from __future__ import annotations

import math
import random
from collections.abc import Iterable
from dataclasses import dataclass, replace

from adpsgd_node.core.membership.config import MembershipConfig
from adpsgd_node.core.membership.contact import SelfReport
from adpsgd_node.core.membership.event import Effect, MemberChanged, NameConflict, Refuted, SendPacket
from adpsgd_node.core.membership.health import Health
from adpsgd_node.core.membership.member import Member, MemberState, Phase, supersedes
from adpsgd_node.core.membership.packet import Body, Packet
from adpsgd_node.core.membership.schedule import SuspicionOver, TimerQueue
from adpsgd_node.core.membership.table import Table
from adpsgd_node.core.run.progress import ProgressCounter, ProgressEntry
from adpsgd_node.core.run.run_state import Run
from adpsgd_node.ids import PROTOCOL_VERSION, Address, NodeId, RunId
from adpsgd_node.recent import RecentDict

MONITORS = 3
"""Number of members that monitor one outbound-only member."""

_SLOWER = 3.0
"""An outbound-only node gives suspects this many times as long, as it hears refutations only with answers to its
calls."""

_MAX_CONFLICTS = 64
"""Maximum number of remembered claims to this node's name, so that each is not reported again and again."""

MAX_LEAP = 1 << 20
"""How far a reported incarnation may be ahead of the known one. Each suspicion and each new phase raises it by one. If
any number were believed, one report with the largest possible number would leave the member no larger one to refute it
with."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Identity:
    """This node's id, address and run."""

    id: NodeId
    address: Address
    """Where peers reach this node: a real address, not 0.0.0.0."""
    run_id: RunId
    protocol: int = PROTOCOL_VERSION
    outbound_only: bool = False
    """Whether nobody can call this node."""


class Roster:
    """The members, the updates about them that are still to be sent, and the progress of the run."""

    def __init__(
        self,
        identity: Identity,
        config: MembershipConfig,
        rng: random.Random,
        progress: ProgressCounter,
        run: Run,
        schedule: TimerQueue,
        health: Health,
    ) -> None:
        self.identity = identity
        self.own = Member(
            id=identity.id,
            address=identity.address,
            incarnation=0,
            state=MemberState.ALIVE,
            phase=Phase.JOINING,
            outbound_only=identity.outbound_only,
        )
        self.report: SelfReport | None = None
        """What this node reports about itself to people."""
        self.table = Table(config)
        self._name = identity.id.name
        self.progress = progress
        self._run = run
        self._config = config
        self._rng = rng
        self._schedule = schedule
        self._health = health
        self._suspicions = Suspicions(_slow_to_judge(config) if identity.outbound_only else config)
        self._news = Dissemination(config.max_queued_updates)
        self._conflicts: RecentDict[tuple[NodeId, Address], float] = RecentDict(_MAX_CONFLICTS)

    @property
    def live_count(self) -> int:
        """Number of live members, including this node."""
        return self.table.live_count + 1

    def learn(
        self, claim: Member, now: float, *, old_news: bool = False, tell: bool = True, first_hand: bool = False
    ) -> list[Effect]:
        """Store a claim about a member if it supersedes what is known, and pass it on unless `tell` is False.

        old_news: the claim comes from the member list of another node, not from fresh gossip. A death in it may have
        been refuted long ago, so it only makes a live member suspect. The other node has already waited for a
        refutation, so the suspect gets only the minimum time. first_hand: the member itself says so.
        """
        name = claim.id.name
        if name == self._name:
            return self._hear_of_own_name(claim, now)
        known = self.table.get(name)
        if known is claim:
            return []
        if not first_hand:
            credible_claim = credible(claim, known)
            if credible_claim is None:
                return []
            claim = credible_claim
        unconfirmed_death = old_news and known is not None and known.live and known.id == claim.id
        unconfirmed_death = unconfirmed_death and claim.state is MemberState.DEAD
        if unconfirmed_death:
            claim = replace(claim, state=MemberState.SUSPECT, suspected_by="")
        if known is not None and not supersedes(claim, known):
            return self._confirm(claim, known, now, unconfirmed_death=unconfirmed_death)
        if claim.live and not (known is not None and known.live) and self.table.full:
            return []
        if known is None and not claim.live and old_news and tell:
            return []  # forgotten here, or never known: if nodes kept passing it on, they would never all forget it
        self.table.put(claim, now)
        if known is not None and known.id == claim.id and claim.state is MemberState.ALIVE:
            # A refutation should need half of its time at most, or the next one may come too late.
            self._health.delayed(2 * self._suspicions.used_part(name, now) * self._health.slowness)
        self._suspicions.end(name)
        if claim.state is MemberState.SUSPECT:
            dialable = self.table.dialable_count + (not self.own.outbound_only)
            observers = 1 if unconfirmed_death else min(MONITORS, dialable) if claim.outbound_only else None
            due = self._suspicions.begin(claim, self.live_count, now, observers)
            self._schedule.add(due, SuspicionOver(claim.id, claim.incarnation))
        if known is None and not claim.live:
            return []  # stored to reject outdated claims, but it changes nothing for others
        if tell:
            self._news.add(claim)
        return [MemberChanged(claim, known)]

    def merge(self, claims: Iterable[Member], now: float, *, tell: bool = True) -> list[Effect]:
        """Store the claims from another node's member list."""
        effects: list[Effect] = []
        for claim in claims:
            effects += self.learn(claim, now, old_news=True, tell=tell)
        return effects

    def declare_dead(self, timer: SuspicionOver, now: float) -> list[Effect]:
        """Declare a suspect dead that did not refute in time."""
        suspect = self.suspect(timer)
        return [] if suspect is None else self.learn(replace(suspect, state=MemberState.DEAD, suspected_by=""), now)

    def suspect(self, timer: SuspicionOver) -> Member | None:
        """Return the member that a timer is about; None if it is not suspect any more."""
        known = self.table.get(timer.id.name)
        if known is None or known.state is not MemberState.SUSPECT:
            return None
        return known if (known.id, known.incarnation) == (timer.id, timer.incarnation) else None

    def postpone(self, by_s: float) -> None:
        """Give every suspect `by_s` seconds more, as this node itself was paused or slow for that time."""
        self._suspicions.postpone(by_s)

    def contradicting_record(self, claim: Member) -> Member | None:
        """Return the newer record that contradicts a member's `claim` about itself; None if there is none.

        The member must hear of it: by that record it is suspect, dead or gone, or a later boot of it is known.
        """
        known = self.table.get(claim.name)
        if known is None or not supersedes(known, claim):
            return None
        return known if known.state is not MemberState.ALIVE or known.id != claim.id else None

    def enter(self, phase: Phase, compared: bytes = b"") -> None:
        """Change this node's phase, and tell all members."""
        if phase is not self.own.phase:
            self.own = replace(self.own, phase=phase, compared=compared, incarnation=self.own.incarnation + 1)
            self._news.add(self.own)

    def vote_end(self, vote: int) -> None:
        """Inform all members whether this node's script asks to end the run."""
        if vote != self.own.votes_end:
            self.own = replace(self.own, votes_end=vote, incarnation=self.own.incarnation + 1)
            self._news.add(self.own)

    def change_reach(self, *, outbound_only: bool) -> None:
        """Change whether nobody can call this node, and tell all members."""
        self.own = replace(self.own, outbound_only=outbound_only, incarnation=self.own.incarnation + 1)
        self._news.add(self.own)
        self._suspicions.configure(_slow_to_judge(self._config) if outbound_only else self._config)
        self.table.names_version += 1  # which members this node monitors depends on it

    def leave(self, *, failed: bool) -> None:
        """Change this node's state to LEFT, and tell all members."""
        self.own = replace(self.own, state=MemberState.LEFT, failed=failed)
        self._news.add(self.own)

    def compose(self, to: NodeId, address: Address, body: Body | None) -> SendPacket:
        """Return a packet with as many updates as fit.

        If the receiver is believed suspect or dead, that update comes first, so that it can refute it.
        """
        limit = self._config.updates_per_packet
        updates: tuple[Member, ...] = ()
        if len(self._news):
            updates = self._news.take(limit, retransmit_limit(self._config.retransmit_multiplier, self.live_count))
        known = self.table.get(to.name)
        if known is not None and (known.state is not MemberState.ALIVE or known.id != to):
            updates = (known, *(update for update in updates if update.name != to.name))[:limit]
        packet = Packet(
            protocol=self.identity.protocol,
            run_id=self.identity.run_id,
            source=self.own,
            updates=updates,
            progress=self._progress_news(),
            body=body,
            run=self._run.state,
            report=self.report,
        )
        return SendPacket(address, packet, to)

    def _progress_news(self) -> tuple[ProgressEntry, ...]:
        """Return the progress of this node and of some others, for one packet."""
        own = self.progress.of(self.identity.id)
        others = self.progress.sample(self._config.progress_per_packet, self._rng, without=self.identity.id)
        return (own, *others) if own.steps or own.samples else others

    def _confirm(self, claim: Member, known: Member, now: float, *, unconfirmed_death: bool) -> list[Effect]:
        """Count another accusation of a suspect. Only the first one of each accuser is passed on.

        unconfirmed_death: the claim was a death in another node's member list: the suspect gets only the minimum time.
        """
        if claim.state is not MemberState.SUSPECT or known.state is not MemberState.SUSPECT:
            return []
        if (claim.id, claim.incarnation) != (known.id, known.incarnation):
            return []
        if unconfirmed_death:
            due = self._suspicions.shorten(claim.name, now)
            if due is not None:
                self._schedule.add(due, SuspicionOver(claim.id, claim.incarnation))
            return []
        due = self._suspicions.confirm(claim, now)
        if due is not None:
            # The earlier timer of this suspect stays set. It fires after this one, when the suspicion is over.
            self._schedule.add(due, SuspicionOver(claim.id, claim.incarnation))
            self._news.add(claim)
        return []

    def _hear_of_own_name(self, claim: Member, now: float) -> list[Effect]:
        """Process a claim about this node's own name: refute a wrong one, or report another node with this name."""
        own = self.own
        if own.state is MemberState.LEFT:
            return []
        if claim.id == own.id and claim.incarnation > own.incarnation + MAX_LEAP:
            return []  # nobody believes it, and a higher incarnation would leave no larger number
        effects: list[Effect] = []
        elsewhere = claim.live and claim.address != own.address
        # A live node with the same name and boot is a conflict to report. If both refuted each other, they would raise
        # their incarnations forever.
        twin = elsewhere and claim.state is MemberState.ALIVE
        if claim.id == own.id and supersedes(claim, own) and not twin:
            self.own = replace(own, incarnation=claim.incarnation + 1)
            self._news.add(self.own)
            effects.append(Refuted(claim, self.own.incarnation))
            self._health.worsen()  # others have waited for this node in vain
        if claim.id.boot < own.id.boot and claim.live:
            # an earlier process of this node, or a node with an older boot: announce this node again
            self._news.add(own)
        if (elsewhere or claim.id.boot > own.id.boot) and self._first_report(claim, now):
            # All other members keep only the node with the larger boot, so only this node can tell the other that there
            # are two.
            effects.append(NameConflict(claim))
            if not claim.outbound_only:
                effects.append(self.compose(claim.id, claim.address, None))
        return effects

    def _first_report(self, claim: Member, now: float) -> bool:
        """Return whether this claim to this node's name was not reported recently, and record it."""
        key = (claim.id, claim.address)
        last = self._conflicts.pop(key, None)
        if last is not None and now - last < self._config.reconnect_interval_s:
            self._conflicts[key] = last
            return False
        self._conflicts[key] = now
        return True


def _slow_to_judge(config: MembershipConfig) -> MembershipConfig:
    """Return the settings of an outbound-only node, which gives suspects more time to refute."""
    return replace(
        config,
        suspicion_multiplier=_SLOWER * config.suspicion_multiplier,
        minimum_suspicion_s=_SLOWER * config.minimum_suspicion_s,
    )


def credible(claim: Member, known: Member | None) -> Member | None:
    """Return what to believe of another member's `claim`, given what is `known`; None: nothing."""
    same_life = known is not None and known.id == claim.id
    if claim.incarnation > MAX_LEAP + (known.incarnation if known is not None and same_life else 0):
        return None
    if known is not None and known.live and not claim.live and claim.id.boot > known.id.boot:
        # The claim says that a later boot is over, of which nothing was heard while it ran. At most the known boot is
        # over too. If it is not, it will say so.
        return replace(known, state=MemberState.SUSPECT, suspected_by="")
    return claim


def least_suspicion_s(config: MembershipConfig, members: int) -> float:
    """Return the minimum seconds that a suspect has in a run of `members` live nodes.

    An update needs about log(n) rounds to reach all nodes (SWIM, section 4.2), and the refutation needs as many to
    return.
    """
    rounds = config.suspicion_multiplier * max(1.0, math.log10(max(1, members)))
    return max(config.minimum_suspicion_s, rounds * config.probe_interval_s)


def suspicion_timeout_s(
    config: MembershipConfig, members: int, confirmations: int, observers: int | None = None
) -> float:
    """Return how many seconds a suspect has in total if `confirmations` members agree with its first accuser.

    With C confirmations of the K wanted: max(least, most - (most - least) * log(C + 1) / log(K + 1)).

    observers: number of members that can accuse it at all; None: all other members.
    """
    least_s = least_suspicion_s(config, members)
    wanted = min(config.suspicion_confirmations, members - 2)  # neither the first accuser nor the suspect can confirm
    if observers is not None:
        wanted = min(wanted, observers - 1)
    if wanted < 1:
        return least_s
    most_s = config.suspicion_max_factor * least_s
    return max(least_s, most_s - (most_s - least_s) * math.log(confirmations + 1) / math.log(wanted + 1))


@dataclass(slots=True)
class _Suspicion:
    since: float
    members: int
    accusers: list[str]
    observers: int | None


class Suspicions:
    """The current suspects, each with its start and at most `suspicion_confirmations` + 1 accusers."""

    def __init__(self, config: MembershipConfig) -> None:
        self._config = config
        self._suspicions: dict[str, _Suspicion] = {}

    def configure(self, config: MembershipConfig) -> None:
        """Use other settings for the deadlines that are computed from here on."""
        self._config = config

    def begin(self, suspect: Member, members: int, now: float, observers: int | None = None) -> float:
        """Add a suspect in a run of `members` live nodes; return its deadline."""
        suspicion = self._suspicions[suspect.name] = _Suspicion(now, members, [suspect.suspected_by], observers)
        return self._deadline(suspicion)

    def confirm(self, claim: Member, now: float) -> float | None:
        """Add an accuser. Returns the suspect's new deadline, or None if this changes nothing."""
        suspicion = self._suspicions.get(claim.name)
        if suspicion is None or not claim.suspected_by or claim.suspected_by in suspicion.accusers:
            return None
        if len(suspicion.accusers) > self._config.suspicion_confirmations:
            return None
        suspicion.accusers.append(claim.suspected_by)
        return max(now, self._deadline(suspicion))

    def shorten(self, name: str, now: float) -> float | None:
        """Shorten a suspicion to the minimum time. Returns the new deadline, or None if it already was."""
        suspicion = self._suspicions.get(name)
        if suspicion is None or suspicion.observers == 1:
            return None
        suspicion.observers = 1
        return max(now, self._deadline(suspicion))

    def used_part(self, name: str, now: float) -> float:
        """Return the part of the minimum time to refute that a suspect has used; 0 if it is no suspect."""
        suspicion = self._suspicions.get(name)
        if suspicion is None:
            return 0.0
        return (now - suspicion.since) / least_suspicion_s(self._config, suspicion.members)

    def end(self, name: str) -> None:
        """Remove the suspicion of `name`, if there is one."""
        self._suspicions.pop(name, None)

    def postpone(self, by_s: float) -> None:
        """Give every suspect `by_s` seconds more, as this node could not hear it refute."""
        for suspicion in self._suspicions.values():
            suspicion.since += by_s

    def _deadline(self, suspicion: _Suspicion) -> float:
        """Return until when a suspect can refute, given how many members accuse it."""
        confirmations = len(suspicion.accusers) - 1
        return suspicion.since + suspicion_timeout_s(
            self._config, suspicion.members, confirmations, suspicion.observers
        )


def retransmit_limit(multiplier: int, members: int) -> int:
    """Return how often a node sends one update: `multiplier * ceil(log10(members + 1))` (SWIM, section 4.1).

    Fewer than ten members count as up to 99, because an update sent only `multiplier` times now and then misses a
    member.
    """
    return multiplier * max(2, math.ceil(math.log10(members + 1)))


class Dissemination:
    """A bounded queue of updates, at most one per member: a newer one replaces the older.

    The updates are grouped by how often they were sent, newest last. So the cost of choosing some depends on the number
    of groups and of chosen updates, not on how many are waiting.
    """

    def __init__(self, capacity: int) -> None:
        self._capacity = capacity
        self._buckets: list[dict[str, Member]] = [{}]  # by times sent
        self._times_sent: dict[str, int] = {}  # by name of the member

    def __len__(self) -> int:
        return len(self._times_sent)

    def add(self, member: Member) -> None:
        """Queue an update about `member` as not sent yet."""
        name = member.name
        times_sent = self._times_sent.pop(name, None)
        if times_sent is not None:
            del self._buckets[times_sent][name]
        elif len(self._times_sent) >= self._capacity:
            self._drop_most_sent()
        self._buckets[0][name] = member
        self._times_sent[name] = 0

    def take(self, limit: int, retransmits: int) -> tuple[Member, ...]:
        """Return up to `limit` updates for one packet and count them as sent. Drop those sent `retransmits` times.

        The least sent updates come first, and of these the newest, so that a refutation does not wait behind a full
        queue.
        """
        if not self._times_sent:
            return ()
        chosen: list[Member] = []
        moved: list[tuple[int, list[tuple[str, Member]]]] = []
        for times_sent, bucket in enumerate(self._buckets):
            count = min(limit - len(chosen), len(bucket))
            if count:
                updates = [bucket.popitem() for _ in range(count)]
                chosen += [member for _, member in updates]
                moved.append((times_sent + 1, updates))
            if len(chosen) >= limit:
                break
        for times_sent, updates in moved:
            self._put_back(times_sent, updates, retransmits)
        return tuple(chosen)

    def _put_back(self, times_sent: int, updates: list[tuple[str, Member]], retransmits: int) -> None:
        """Queue updates, each with its member's name, as sent `times_sent` times; drop them after the last time."""
        if times_sent >= retransmits:
            for name, _ in updates:
                del self._times_sent[name]
            return
        if times_sent == len(self._buckets):
            self._buckets.append({})
        updates.reverse()  # they were taken out newest first
        self._buckets[times_sent].update(updates)
        for name, _ in updates:
            self._times_sent[name] = times_sent

    def _drop_most_sent(self) -> None:
        """Drop the update that was sent most often, and of several the oldest."""
        most_sent = next(bucket for bucket in reversed(self._buckets) if bucket)
        name = next(iter(most_sent))
        del most_sent[name]
        del self._times_sent[name]
