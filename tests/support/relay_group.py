"""Run one relay, and nodes behind it that nobody can call, on the in-memory network."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import partial

from adpsgd_node.core.membership.member import Member, MemberState, Phase
from adpsgd_node.core.relay import call_address
from adpsgd_node.daemon.exchange.throttle import Throttle
from adpsgd_node.daemon.relay.relay import Relay
from adpsgd_node.daemon.relay.relay_client import RelayClient, RelayedCalls, RelayedTransport
from adpsgd_node.daemon.runtime.task import Tasks
from adpsgd_node.daemon.runtime.upload_limit import UploadLimit
from adpsgd_node.ids import Address, NodeId, RunId
from adpsgd_node.net.credentials import Credentials
from adpsgd_node.net.transport import PROVEN_NAMES, Message, Method, Stream, StreamMethod
from support.memory_net.network import MemoryNetwork

__all__ = ["Behind", "RelayGroup"]

RUN = RunId("test")


def member(name: str, *, outbound_only: bool = False, phase: Phase = Phase.TRAINING) -> Member:
    return Member(NodeId(name, 1), Address(f"{name}:1"), 0, MemberState.ALIVE, phase, outbound_only=outbound_only)


class Behind:
    """A node that nobody can call; it answers each stream by `answer`."""

    def __init__(self, group: RelayGroup, name: str, credentials: Credentials) -> None:
        self.member = member(name, outbound_only=True)
        self.address = call_address(self.member)
        self.callers: frozenset[str] | None = None
        """Names in the certificate of the last caller."""
        self.reads = asyncio.Event()
        """Set: `converse` reads the next message."""
        self.reads.set()
        self.network_transport = group.network.transport(self.member.address)
        client = RelayClient(
            own=name, run_id=RUN, transport=self.network_transport, credentials=credentials, live=lambda: group.members
        )
        self.client = client
        self.transport = RelayedTransport(client)
        self.calls = RelayedCalls(
            client,
            group.tasks,
            {Method.SETTLE: self.answer},
            {StreamMethod.EXCHANGE: self.converse},
            needed=lambda: True,
        )

    async def answer(self, request: bytes) -> bytes:
        self.callers = PROVEN_NAMES.get()
        return self.member.name.encode() + b" " + request

    async def converse(self, stream: Stream) -> None:
        """Send each message back."""
        while await self.reads.wait() and (message := await stream.receive()) is not None:
            await stream.send(message)


class CountingThrottle(Throttle):
    """Counts the bytes that were sent, and limits them to a rate if one is given."""

    def __init__(self, bytes_per_s: float = 0) -> None:
        super().__init__(upload_limit=UploadLimit(bytes_per_s))
        self.given = 0

    async def give(self, count: int) -> None:
        self.given += count
        await super().give(count)


class Tapped(Stream):
    """A stream at the relay that keeps what it receives."""

    def __init__(self, inner: Stream, tap: bytearray) -> None:
        self._inner = inner
        self._tap = tap

    async def send(self, message: Message) -> None:
        await self._inner.send(message)

    async def receive(self) -> bytes | None:
        message = await self._inner.receive()
        self._tap += message or b""
        return message

    async def end(self) -> None:
        await self._inner.end()

    def cancel(self) -> None:
        self._inner.cancel()


class RelayGroup:
    """All nodes of one test."""

    def __init__(self, *relays: str, seed: int = 1) -> None:
        self.network = MemoryNetwork(seed)
        self.faults: list[tuple[str, BaseException]] = []
        self.tasks = Tasks(lambda name, error: self.faults.append((name, error)))
        self.members: Sequence[Member] = [member(name) for name in relays]
        self.throttle = CountingThrottle()
        self.relays: dict[str, Relay] = {}
        self.seen = bytearray()
        """All that the relays have received on streams from other nodes."""

    def _is_leaving(self, name: str) -> bool:
        return any(each.name == name and each.phase is Phase.DRAINING for each in self.members)

    async def open(self) -> None:
        """Start the relays."""
        for relaying in self.members:
            relay = self.relays[relaying.name] = Relay(
                RUN, self.throttle, self.tasks, partial(self._is_leaving, relaying.name)
            )
            await self.network.transport(relaying.address).serve(
                {Method.RELAY_WAIT: relay.wait, Method.RELAY_CALL: relay.call},
                {StreamMethod.RELAY_CARRY: partial(self._serve, relay)},
            )

    async def add(self, *names: str, credentials: Credentials | None = None) -> list[Behind]:
        """Start nodes behind the relays, which then wait for calls."""
        nodes = [Behind(self, name, credentials or Credentials(insecure=True)) for name in names]
        self.members = [*self.members, *(node.member for node in nodes)]
        for node in nodes:
            node.calls.neighbors_changed()
        await asyncio.sleep(0.01)  # until they wait
        return nodes

    def caller(self, relay: str, credentials: Credentials | None = None) -> RelayedTransport:
        """Return the transport with which the node of this relay itself calls others."""
        client = RelayClient(
            own=relay,
            run_id=RUN,
            transport=self.network.transport(Address(f"{relay}-calls:1")),
            credentials=credentials or Credentials(insecure=True),
            live=lambda: self.members,
            own_relay=self.relays[relay],
        )
        return RelayedTransport(client)

    async def close(self) -> None:
        await self.tasks.cancel()
        assert not self.faults, self.faults

    async def _serve(self, relay: Relay, stream: Stream) -> None:
        await relay.serve(Tapped(stream, self.seen))
