"""Watch members that nobody can call: a few monitors each expect regular calls from them.

An outbound-only member cannot be pinged, and cannot call a thousand others every second. So it calls its monitors in
turn. These are the live members that can be called and that rank highest by a hash of both names (rendezvous hashing,
Thaler and Ravishankar 1998). Every node can compute them, and few change when a member comes or goes. A monitor that
has not heard from the member for a while suspects it, like a member that does not answer a ping. The rest works as for
any member: the suspicion reaches it with the answer to one of its calls, and it refutes.

Other packets for such a member wait in `Mailboxes` in the same way, until the member calls and gets them with the
answer.
"""

from __future__ import annotations

import hashlib
import heapq
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, replace

from adpsgd_node.core.membership.config import MembershipConfig
from adpsgd_node.core.membership.event import Effect, MemberChanged, SendPacket
from adpsgd_node.core.membership.health import Health
from adpsgd_node.core.membership.member import Member, MemberState
from adpsgd_node.core.membership.packet import Packet
from adpsgd_node.core.membership.roster import MONITORS, Roster
from adpsgd_node.core.membership.table import Table
from adpsgd_node.ids import NodeId
from adpsgd_node.recent import RecentDict

SILENT_TURNS = 3
"""Number of calls in a row that a monitor must miss before it suspects the member. At 5 % packet loss, one in 8,000
series goes that far by chance."""

_MAX_PATIENCE = 8
"""A monitor that was wrong waits longer for a member that it does not hear itself: twice as long each time, up to this
factor."""

MAX_QUEUED_PACKETS = 16
"""Maximum number of packets that wait for one member. A new one replaces the oldest."""

MAX_MAILBOXES = 1024
"""Maximum number of members with waiting packets. The one written to longest ago is dropped first."""


def monitors_of(name: str, candidates: Iterable[str]) -> list[str]:
    """Return the monitors of `name`, the highest rank first. candidates: the live members that can be called."""
    return heapq.nlargest(MONITORS, candidates, key=lambda candidate: _rank(name, candidate))


def turn_s(config: MembershipConfig) -> float:
    """Return the time in which an outbound-only member calls each of its monitors once."""
    return MONITORS * config.probe_interval_s


def silence_s(config: MembershipConfig) -> float:
    """Return how long an outbound-only member may be silent before a monitor suspects it."""
    return SILENT_TURNS * turn_s(config) + config.ack_timeout_s + config.indirect_timeout_s


@dataclass(slots=True)
class _Watched:
    id: NodeId
    since: float
    incarnation: int
    patience: int = 2
    """Factor on the usual time of silence. Above 1 until the member has called here, as it may not know this monitor
    yet."""
    accused: bool = False


class Monitor:
    """Watches the outbound-only members assigned to one node, and finds the node's own monitors if it is one itself."""

    def __init__(self, roster: Roster, config: MembershipConfig, health: Health) -> None:
        self._roster = roster
        self._config = config
        self._health = health
        self._watched: dict[str, _Watched] = {}
        self._monitored: tuple[int, frozenset[str]] = (-1, frozenset())
        """Result of `_monitored_names`, after the `Table.names_version` for which it holds."""
        self._own_monitors: tuple[int, tuple[str, ...]] = (-1, ())
        """Result of `monitors`, likewise."""

    def heard(self, source: Member, now: float) -> None:
        """Record a call from an outbound-only member."""
        watched = self._watched.get(source.name)
        if watched is not None and watched.id == source.id:
            watched.since, watched.incarnation, watched.patience = now, source.incarnation, 1
            watched.accused = False
        if not self._roster.table.dialable_count:
            self._health.improve()  # if there is nobody to ping, these calls show that this node receives packets

    def review(self, now: float) -> list[Effect]:
        """Suspect members that were silent for too long. Call this every probe interval."""
        members = self._roster.table.outbound_only()
        if not members:
            self._watched.clear()
            return []
        monitored = self._monitored_names()
        self._watched = {name: watched for name, watched in self._watched.items() if name in monitored}
        return [effect for member in members if member.name in monitored for effect in self._check(member, now)]

    def postpone(self, by_s: float) -> None:
        """Give every member `by_s` seconds more, as this node itself was paused or slow for that time."""
        for watched in self._watched.values():
            watched.since += by_s

    def monitors(self) -> tuple[str, ...]:
        """Return the names of this node's own monitors, the highest rank first."""
        table = self._roster.table
        if self._own_monitors[0] != table.names_version:  # a live member has come or gone since
            self._own_monitors = (
                table.names_version,
                tuple(monitors_of(self._roster.own.name, table.dialable_names())),
            )
        return self._own_monitors[1]

    def callers(self) -> list[Member]:
        """Return the outbound-only members that this node monitors, and that therefore call it."""
        if self._roster.own.outbound_only:
            return []  # nobody can call this node
        monitored = self._monitored_names()
        return [member for member in self._roster.table.outbound_only() if member.name in monitored]

    def _check(self, member: Member, now: float) -> list[Effect]:
        """Suspect one outbound-only member if it was silent for too long."""
        watched = self._watched.get(member.name)
        if watched is None or watched.id != member.id:
            self._watched[member.name] = _Watched(member.id, now, member.incarnation)
            return []
        if member.incarnation != watched.incarnation:
            # The member has spoken, though not to this node. If it had to refute this node's suspicion, only the
            # connection between the two fails.
            patience = min(_MAX_PATIENCE, 2 * watched.patience) if watched.accused else watched.patience
            self._watched[member.name] = _Watched(member.id, now, member.incarnation, patience)
            return []
        if watched.accused or now - watched.since < watched.patience * self._health.scaled(silence_s(self._config)):
            return []
        watched.accused = True
        own = self._roster.own.name
        return self._roster.learn(replace(member, state=MemberState.SUSPECT, suspected_by=own), now)

    def _monitored_names(self) -> frozenset[str]:
        """Return the names of the outbound-only members that this node monitors.

        An outbound-only node that knows no member it can call has no monitors and hears from nobody. It then watches
        all other outbound-only members itself, and so drops them, as it cannot reach them either.
        """
        table, own = self._roster.table, self._roster.own
        if self._monitored[0] == table.names_version:  # no live member has come or gone since
            return self._monitored[1]
        names = [member.name for member in table.outbound_only()]
        if own.outbound_only:
            monitored = [] if table.dialable_count else names
        else:
            dialable = table.dialable_names()
            monitored = [name for name in names if _is_monitor(own.name, name, dialable)]
        self._monitored = (table.names_version, frozenset(monitored))
        return self._monitored[1]


def _is_monitor(own: str, name: str, others: Iterable[str]) -> bool:
    """Return whether `own` is a monitor of `name`: fewer than `MONITORS` of the others rank higher."""
    rank, higher = _rank(name, own), 0
    for other in others:
        higher += _rank(name, other) > rank
        if higher >= MONITORS:
            return False
    return True


def _rank(name: str, candidate: str) -> tuple[bytes, str]:
    """Return the rank of `candidate` as a monitor of `name`: a hash of both names, the same on every node."""
    digest = hashlib.blake2b(f"{name}/{candidate}".encode(), digest_size=8).digest()  # names contain no "/"
    return digest, candidate


class Mailboxes:
    """One bounded queue of packets per member. A restarted member gets a new, empty one."""

    def __init__(self) -> None:
        self._boxes: RecentDict[NodeId, deque[Packet]] = RecentDict(MAX_MAILBOXES)

    def __len__(self) -> int:
        return len(self._boxes)

    def put(self, to: NodeId, packet: Packet) -> None:
        """Queue `packet` for `to`."""
        box = self._boxes[to] = self._boxes.get(to, deque(maxlen=MAX_QUEUED_PACKETS))
        box.append(packet)

    def take(self, to: NodeId) -> tuple[Packet, ...]:
        """Remove and return all packets for `to`, oldest first."""
        return tuple(self._boxes.pop(to, ()))

    def drop(self, to: NodeId) -> None:
        """Discard the packets for a member that is dead or has left."""
        self._boxes.pop(to, None)

    def divert(self, effects: list[Effect], caller: Member | None, table: Table) -> list[Effect]:
        """Queue the packets for members that nobody can call; return all other effects.

        caller: sender of the packet that these effects answer, if any. `table` may not know it yet.
        """
        if not table.outbound_only() and not (caller is not None and caller.outbound_only):
            return effects
        outward: list[Effect] = []
        for effect in effects:
            if isinstance(effect, SendPacket) and _waits(effect.to, caller, table):
                self.put(effect.to, effect.packet)
            else:
                outward.append(effect)
            if isinstance(effect, MemberChanged) and not effect.member.live:
                self.drop(effect.member.id)
        return outward


def _waits(to: NodeId, caller: Member | None, table: Table) -> bool:
    """Return whether a packet for `to` has to wait until that member calls, as nobody can call it."""
    known = caller if caller is not None and caller.id == to else table.get(to.name)
    return known is not None and known.outbound_only
