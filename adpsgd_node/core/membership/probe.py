"""Probe the members one after another: ping, ask relays, suspect (SWIM, sections 3 and 4.3).

If a member does not answer a ping, `Prober` asks other members to ping it before it suspects the member. `PingRelay` is
the other side of that request: it pings on behalf of the asker and passes the answer back, with one-way packets only.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field, replace

from adpsgd_node.core.membership.config import MembershipConfig
from adpsgd_node.core.membership.event import Effect, MemberChanged
from adpsgd_node.core.membership.health import Health
from adpsgd_node.core.membership.member import Member, MemberState
from adpsgd_node.core.membership.monitor import Monitor
from adpsgd_node.core.membership.packet import Ack, Ping, PingRequest
from adpsgd_node.core.membership.roster import Roster
from adpsgd_node.core.membership.schedule import AckOverdue, ProbeDue, ProbeOver, RelayLate, RelayOver, TimerQueue
from adpsgd_node.ids import NodeId

_MAX_PENDING = 256
"""Maximum number of probes in progress. No further one is started until one of them ends."""
_CALLS_PER_PROBE = 4
"""An outbound-only node probes another member once in this many calls to its monitors."""
_DEAD_PINGED = 3
"""Maximum number of dead members pinged at the same time. Several are tried, as some may only be disconnected."""
_MAX_DOUBTED = 8
"""Maximum number of members probed out of turn because a relayed ping found them silent, so that a network partition
cannot take all turns."""


@dataclass(slots=True)
class _Probe:
    """One probe in progress."""

    target: Member
    """The member's record when the probe began."""
    asked: set[str] = field(default_factory=set)
    """Names of the members that were asked to ping the target."""
    heard: bool = False
    """Whether this node has received a packet from one of these since."""


class Prober:
    """Probes the live members in random order, one per interval. Probes may overlap, but not of the same member."""

    def __init__(
        self,
        roster: Roster,
        schedule: TimerQueue,
        config: MembershipConfig,
        rng: random.Random,
        sequence: Iterator[int],
        health: Health,
        monitor: Monitor,
    ) -> None:
        self._roster = roster
        self._monitor = monitor
        self._calls = 0
        self._schedule = schedule
        self._config = config
        self._rng = rng
        self._sequence = sequence
        self._health = health
        self._round: list[str] = []  # in random order; the last is next
        self._urgent: dict[str, None] = {}
        self._doubted: dict[str, None] = {}
        self._pending: dict[int, _Probe] = {}
        self._asking: dict[int, _Probe] = {}  # those of `_pending` for which relays were asked

    def start(self, now: float) -> None:
        """Schedule the first probe at a random time, so that nodes started together do not probe at the same time."""
        self._schedule.add(now + self._rng.random() * self._config.probe_interval_s, ProbeDue())

    def prioritize(self, name: str) -> None:
        """Probe `name` next. The ping tells a member that was declared dead so, and it refutes that if it is alive."""
        if len(self._urgent) < _MAX_PENDING:
            self._urgent[name] = None

    def insert_new(self, effects: Iterable[Effect]) -> None:
        """Put each new or revived member at a random place in the current round (SWIM, section 4.3).

        With a thousand members the next round is far away, and until then hardly any node would probe the new one.
        """
        for effect in effects:
            if not isinstance(effect, MemberChanged) or not effect.member.live or effect.member.outbound_only:
                continue
            new = effect.before is None or not effect.before.live
            if new and len(self._round) < self._roster.table.live_count:
                place = self._rng.randrange(len(self._round) + 1)
                self._round.append(effect.member.name)
                self._round[place], self._round[-1] = self._round[-1], self._round[place]

    def recheck_dead(self, claim: Member) -> None:
        """Probe a member next that is dead here, if `claim` says that the same incarnation of it is alive."""
        known = self._roster.table.departed(claim.id.name)
        if known is None or known.state is not MemberState.DEAD or claim.state is not MemberState.ALIVE:
            return
        if (claim.id, claim.incarnation) == (known.id, known.incarnation):
            self.prioritize(known.name)

    def probe_soon(self, name: str) -> None:
        """Probe `name` soon, after the prioritized members, because a relayed ping found it silent."""
        if len(self._doubted) < _MAX_DOUBTED:
            self._doubted[name] = None

    def heard(self, name: str) -> None:
        """Record a packet from `name`. If it was asked to ping a silent member, this node does receive packets."""
        for probe in self._asking.values():
            if name in probe.asked:
                probe.heard = True

    @property
    def asking(self) -> bool:
        """Whether a probe is waiting for relays."""
        return bool(self._asking)

    def advance(self, now: float) -> list[Effect]:
        """Start the next probe, and schedule the one after it."""
        if self._roster.own.outbound_only:
            return self._call_monitor(now)
        self._schedule.add(now + self._health.scaled(self._config.probe_interval_s), ProbeDue())
        target = self._next_target()
        return [] if target is None else [self._ping(target, now)]

    def _call_monitor(self, now: float) -> list[Effect]:
        """Call one monitor, to show that this node is alive, and another member now and then."""
        # not slowed down by `_health`, as the monitors are waiting
        self._schedule.add(now + self._config.probe_interval_s / self._health.slowness, ProbeDue())
        self._calls += 1
        monitors = self._monitor.monitors()
        effects: list[Effect] = []
        if monitors:
            monitor = self._roster.table.get(monitors[self._calls % len(monitors)])
            assert monitor is not None, "monitors are live members"
            under_way = any(probe.target.id == monitor.id for probe in self._pending.values())
            gossip = self._roster.compose(monitor.id, monitor.address, None)
            effects.append(gossip if under_way else self._ping(monitor, now))
        if self._urgent or self._calls % _CALLS_PER_PROBE == 0:
            target = self._next_target()
            effects += [] if target is None or target.name in monitors else [self._ping(target, now)]
        return effects

    def ping_dead(self, now: float) -> list[Effect]:
        """Ping some dead members, so that both sides find each other again after a network partition."""
        dead = [member for member in self._roster.table.dead() if not member.outbound_only]
        chosen = self._rng.sample(dead, min(_DEAD_PINGED, len(dead)))
        return [self._ping(member, now) for member in chosen]

    def acknowledge(self, sequence: int) -> bool:
        """End the probe that `sequence` belongs to; return whether there was one."""
        if self._pending.pop(sequence, None) is None:
            return False
        self._asking.pop(sequence, None)
        self._health.improve()
        return True

    def ask_relays(self, timer: AckOverdue, now: float) -> list[Effect]:
        """Ask relays to ping the silent member, and ping it once more, as a run of two members has no relay.

        This happens twice in the time of one indirect probe, each time through other relays. It squares the small
        probability of a wrong suspicion, and costs nothing while members answer.
        """
        probe = self._pending.get(timer.sequence)
        if probe is None:
            return []
        known = self._roster.table.get(probe.target.name)
        if known is None or not known.live or known.id != probe.target.id:  # another node was faster
            del self._pending[timer.sequence]
            self._asking.pop(timer.sequence, None)
            return []
        half_s = self._health.scaled(self._config.indirect_timeout_s) / 2
        next_step = ProbeOver(timer.sequence) if timer.again else AckOverdue(timer.sequence, again=True)
        self._schedule.add(now + half_s, next_step)
        target = probe.target
        request = PingRequest(timer.sequence, target.id, target.address)
        relays = self._relays(target.name)
        if timer.again and self._roster.own.outbound_only:  # their answers wait until this node calls them again
            relays = [relay for name in sorted(probe.asked) if (relay := self._roster.table.get(name)) and relay.live]
        elif timer.again:
            relays = [relay for relay in relays if relay.name not in probe.asked] or relays
        else:  # only these have time to answer before the probe is over
            self._asking[timer.sequence] = probe
            probe.asked = {relay.name for relay in relays}
        effects: list[Effect] = [self._roster.compose(relay.id, relay.address, request) for relay in relays]
        return [*effects, self._roster.compose(target.id, target.address, Ping(timer.sequence, target.id))]

    def give_up(self, timer: ProbeOver, now: float, sends_data: Callable[[NodeId, float], bool]) -> list[Effect]:
        """Suspect the member that answered neither directly nor through a relay. A suspect is accused once more.

        sends_data: returns whether a member has just sent other data, and so is alive.
        """
        probe = self._pending.pop(timer.sequence, None)
        self._asking.pop(timer.sequence, None)
        if probe is None:
            return []
        if sends_data(probe.target.id, now):
            return []
        # If no relay was heard either, this node may not receive packets. Lifeguard counts every missed nack, but
        # relays die too: where many die at once, the survivors would take them for healthy and themselves for ill.
        if not probe.heard:
            self._health.worsen()
        # The incarnation is that from the beginning of the probe. If the member has raised it since, it is alive and is
        # not suspected.
        own = self._roster.own.name
        return self._roster.learn(replace(probe.target, state=MemberState.SUSPECT, suspected_by=own), now)

    def _relays(self, target: str) -> list[Member]:
        """Return random members to ask to ping `target`."""
        return self._roster.table.pick(
            self._config.relays,
            self._rng,
            lambda member: member.state is MemberState.ALIVE and member.id.name != target and not member.outbound_only,
        )

    def _ping(self, target: Member, now: float) -> Effect:
        """Ping a member. Only the answer of a live one is awaited: a dead one need not answer."""
        sequence = next(self._sequence)
        if target.live:
            self._pending[sequence] = _Probe(target)
            self._schedule.add(now + self._health.scaled(self._config.ack_timeout_s), AckOverdue(sequence))
        return self._roster.compose(target.id, target.address, Ping(sequence, target.id))

    def _next_target(self) -> Member | None:
        """Return the member to probe next: a prioritized one, then one that is doubted, then the next of this round."""
        table = self._roster.table
        while self._urgent:
            name = next(iter(self._urgent))
            del self._urgent[name]
            member = table.get(name)
            if member is not None and member.state is not MemberState.LEFT and not member.outbound_only:
                return member
        if len(self._pending) >= _MAX_PENDING:
            return None
        under_way = {probe.target.id for probe in self._pending.values()}
        while self._doubted:
            name = next(iter(self._doubted))
            del self._doubted[name]
            member = table.get(name)
            alive = member is not None and member.state is MemberState.ALIVE and not member.outbound_only
            if member is not None and alive and member.id not in under_way:
                return member
        for _ in range(2):  # the rest of this round, then a new one
            while self._round:
                member = table.get(self._round.pop())
                if member is not None and member.live and member.id not in under_way:
                    return member
            names = table.dialable_names() if table.dialable_count < table.live_count else table.names()
            self._rng.shuffle(names)
            self._round = names
        return None


@dataclass(frozen=True, slots=True)
class _Relayed:
    asker: Member
    asked_under: int
    target: str


class PingRelay:
    """Remembers who asked for each relayed ping: at most `max_relayed_pings`, each until the asker has given up."""

    def __init__(
        self, roster: Roster, prober: Prober, schedule: TimerQueue, config: MembershipConfig, sequence: Iterator[int]
    ) -> None:
        self._roster = roster
        self._prober = prober
        self._schedule = schedule
        self._config = config
        self._sequence = sequence
        self._pending: dict[int, _Relayed] = {}

    def request(self, asker: Member, request: PingRequest, now: float) -> list[Effect]:
        """Ping the target under a sequence number of this node."""
        target = self._roster.table.get(request.target.name)
        if len(self._pending) >= self._config.max_relayed_pings or (target is not None and target.outbound_only):
            return []
        sequence = next(self._sequence)
        self._pending[sequence] = _Relayed(asker, request.sequence, request.target.name)
        self._schedule.add(now + self._config.indirect_timeout_s / 2, RelayLate(sequence))
        self._schedule.add(now + self._config.indirect_timeout_s, RelayOver(sequence))
        return [self._roster.compose(request.target, request.target_address, Ping(sequence, request.target))]

    def report(self, timer: RelayLate) -> list[Effect]:
        """Inform the asker that its request arrived although the target is silent, and probe the target as well.

        The first is Lifeguard's nack (section 4.A): without it the asker would doubt its own connection. The second
        makes several nodes judge a silent member soon, each by its own probe.
        """
        pending = self._pending.get(timer.sequence)
        if pending is None:
            return []
        self._prober.probe_soon(pending.target)
        return [self._roster.compose(pending.asker.id, pending.asker.address, None)]

    def acknowledge(self, sequence: int) -> list[Effect]:
        """Pass the answer on to the node that asked for the ping, under that node's sequence number."""
        pending = self._pending.pop(sequence, None)
        if pending is None:
            return []
        return [self._roster.compose(pending.asker.id, pending.asker.address, Ack(pending.asked_under))]

    def forget(self, timer: RelayOver) -> None:
        """Drop the ping whose target did not answer."""
        self._pending.pop(timer.sequence, None)
