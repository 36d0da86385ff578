"""Call outbound-only nodes through a member that they call themselves: the relay.

An outbound-only node can call others, but nobody can call it. Its relays are the members that also monitor it
(`core.membership.monitor`): a hash of names selects them, so all nodes choose alike without asking (`RelayChoice`). The
node waits at the first relay that works, and callers try the relays in the same order.

At the relay, the `Switchboard` matches callers with the waiting nodes. A caller asks for a node by name; then both get
a ticket, and each opens a stream with it. The relay's daemon makes the tickets, and passes on what the two streams
carry.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field

from adpsgd_node.core.membership.member import HOLDING, Member, Phase
from adpsgd_node.core.membership.monitor import monitors_of
from adpsgd_node.ids import Address

PAUSE_S = 5.0
"""Time for which a relay that has failed is left out, in seconds."""

_PREFIX = "relay/"

MAX_WAITING = 128
"""Most nodes that wait here at one time: each takes one of the calls that a server answers at one time."""
MAX_CALLS = 16
"""Most calls at one time: they share this node's bandwidth."""
WAIT_S = 10.0
"""How long a node waits for a call, in seconds; then it asks again, perhaps elsewhere."""
ANSWER_S = 5.0
"""Time for the two nodes of a call to open their streams. A node also counts as waiting for so long after each answer,
as it is about to wait again."""


def call_address(member: Member) -> Address:
    """Return the address for calls to a member; `relay/NAME`, which only this node understands, if it needs a relay."""
    return Address(_PREFIX + member.name) if member.outbound_only else member.address


def callee_of(address: Address) -> str:
    """Return the name of the node that must be called through a relay; empty for any other address."""
    return address.removeprefix(_PREFIX) if address.startswith(_PREFIX) else ""


def callees(live: Collection[Member]) -> frozenset[str]:
    """Return the names of the outbound-only members that other such members can call through a relay."""
    if not any(map(_may_relay, live)):
        return frozenset()
    return frozenset(member.name for member in live if member.outbound_only)


def lacks_callable_holders(live: Iterable[Member]) -> bool:
    """Return whether fewer than two members that can be called have the run's model.

    Such a member may have to copy the model from an outbound-only one when it starts, and to hand its last steps to one
    when it leaves.
    """
    return sum(member.phase in HOLDING and not member.outbound_only for member in live) < 2


class RelayChoice:
    """Chooses relays for one node, which leaves out for a while those that have failed."""

    def __init__(self) -> None:
        self._paused_until: dict[str, float] = {}

    def relays(self, callee: str, live: Iterable[Member], now: float) -> list[Member]:
        """Return the members through which to call a node, the best one first.

        Those that are leaving the run come last: they relay only their own calls.
        """
        self._paused_until = {name: until for name, until in self._paused_until.items() if until > now}
        dialable = (member for member in live if not member.outbound_only)
        able = {member.name: member for member in dialable if member.name not in self._paused_until}
        staying = [name for name, member in able.items() if _may_relay(member)]
        leaving = able.keys() - staying
        return [able[name] for names in (staying, leaving) for name in monitors_of(callee, names)]

    def failed(self, relay: str, now: float) -> None:
        """Record that a relay did not answer, or that waiting there is not possible."""
        self._paused_until[relay] = now + PAUSE_S


def next_relay(relays: Sequence[Member], last: Member | None) -> Member | None:
    """Return the relay at which a node waits next, of those that `RelayChoice.relays` returns; `last`: the one before.

    It is the best one. But a relay that is leaving makes only its own calls: if all are leaving, the node takes them in
    turn.
    """
    names = [relay.name for relay in relays]
    if last is None or last.name not in names or relays[0].phase is not Phase.DRAINING:
        return next(iter(relays), None)
    return relays[(names.index(last.name) + 1) % len(relays)]


def _may_relay(member: Member) -> bool:
    return not member.outbound_only and member.phase is not Phase.DRAINING


@dataclass(frozen=True, slots=True)
class _Wait:
    number: int
    until: float


@dataclass(slots=True)
class _Call:
    caller: str
    callee: str
    until: float
    """When the ticket expires; infinite once both nodes are here."""
    wait: int
    """Number of the callee's wait that this call ends."""
    announced: bool = False
    """Whether the callee has got its ticket."""
    joined: set[str] = field(default_factory=set)


class Switchboard:
    """The waiting nodes and the calls of one relay, by node name and by ticket."""

    def __init__(self) -> None:
        self._waits: dict[str, _Wait] = {}
        self._calls: dict[bytes, _Call] = {}
        self._last_number = 0

    def wait(self, node: str, now: float) -> int | None:
        """Register a node that waits for calls; return the number of this wait, or None if too many wait already."""
        self._drop_expired(now)
        if node not in self._waits and len(self._waits) >= MAX_WAITING:
            return None
        self._last_number += 1
        self._waits[node] = _Wait(self._last_number, now + WAIT_S + ANSWER_S)
        return self._last_number

    def has_answer(self, node: str, number: int) -> bool:
        """Return whether a wait is over: a call has come, or the node waits again, as it has lost the connection."""
        return not self._is_latest(node, number) or self._next_call(node) is not None

    def answer(self, node: str, number: int, now: float) -> bytes:
        """End a wait; return the ticket of a call, or nothing."""
        if not self._is_latest(node, number):
            return b""
        self._waits[node] = _Wait(number, now + ANSWER_S)
        ticket = self._next_call(node)
        if ticket is None:
            return b""
        self._calls[ticket].announced, self._calls[ticket].wait = True, number
        return ticket

    def call(self, caller: str, callee: str, ticket: bytes, now: float) -> str:
        """Register a call under a new ticket. Returns why that is not possible, or an empty text."""
        self._drop_expired(now)
        if callee not in self._waits:
            return f"{callee} does not wait for calls here"
        if len(self._calls) >= MAX_CALLS:
            return f"{MAX_CALLS} other calls run here"
        self._calls[ticket] = _Call(caller, callee, now + ANSWER_S, self._waits[callee].number)
        return ""

    def join(self, ticket: bytes, node: str, now: float) -> bool:
        """Admit the stream of one of the two nodes of a call; return False if the ticket is not for it, or expired."""
        self._drop_expired(now)
        call = self._calls.get(ticket)
        if call is None or node not in (call.caller, call.callee) or node in call.joined:
            return False
        call.joined.add(node)
        if len(call.joined) == 2:
            call.until = math.inf
        return True

    def end(self, ticket: bytes) -> None:
        """Forget a call. If the callee never came, it counts as waiting no more, unless it has begun to wait again."""
        call = self._calls.pop(ticket, None)
        if call is not None and call.callee not in call.joined and self._is_latest(call.callee, call.wait):
            self._waits.pop(call.callee, None)

    def _is_latest(self, node: str, number: int) -> bool:
        wait = self._waits.get(node)
        return wait is not None and wait.number == number

    def _next_call(self, node: str) -> bytes | None:
        """Return the ticket of the oldest call that `node` was not told of."""
        return next((t for t, call in self._calls.items() if call.callee == node and not call.announced), None)

    def _drop_expired(self, now: float) -> None:
        self._waits = {node: wait for node, wait in self._waits.items() if wait.until > now}
        self._calls = {ticket: call for ticket, call in self._calls.items() if call.until > now}
