"""Create transports of every kind that can reach each other, for the tests that all kinds must pass."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from pathlib import Path

from adpsgd_node.ids import Address
from adpsgd_node.net.bulk.link_meter import LinkMeter
from adpsgd_node.net.credentials import Credentials
from adpsgd_node.net.emulation import Bandwidth, SlowTransport
from adpsgd_node.net.grpc_transport import GrpcTransport
from adpsgd_node.net.transport import Method, Stream, StreamMethod, Transport
from support.authority import key_file, keyed
from support.closed_port import closed_address
from support.memory_net.network import MemoryNetwork
from support.patience import patiently

PATIENCE_S = 20.0
"""Longest time in seconds that one wait in these tests may take."""

HIGH_BYTES_PER_S = 1e9
"""High enough not to slow these tests down; low rates are tested in the transport's unit tests."""

MakeTransport = Callable[..., GrpcTransport]
"""The fixture `transport` of `tests/unit/net`."""


class BulkTransport(GrpcTransport):
    """Opens every stream as one for many bytes."""

    async def open(self, peer: Address, method: StreamMethod, *, bulk: bool = True) -> Stream:
        return await super().open(peer, method, bulk=bulk)


class SeveralConnections(LinkMeter):
    """Opens several connections for each stream, however fast one is."""

    def begin(self, peer: Address) -> int:
        super().begin(peer)
        return 3


class StripedTransport(BulkTransport):
    """Opens every stream as one for many bytes over several connections."""

    def __init__(self, listen: Address, *, credentials: Credentials | None = None) -> None:
        super().__init__(listen, credentials=credentials)
        self._meter = SeveralConnections()


_GRPC_KINDS: dict[str, type[BulkTransport]] = {"bulk": BulkTransport, "striped": StripedTransport}


class Cluster:
    """Creates transports of one kind that can reach each other, and closes them."""

    def __init__(self, kind: str, folder: Path) -> None:
        """folder: where to write the key file, for a kind that needs one."""
        self._kind = kind
        self._key = key_file(folder) if kind.startswith("keyed") else None
        self._network = MemoryNetwork(seed=1)
        self._transports: list[Transport] = []

    def node(self, listen: Address | None = None) -> Transport:
        transport: Transport
        if self._kind.endswith("grpc"):
            credentials = keyed(self._key) if self._key else None
            kind = next((each for word, each in _GRPC_KINDS.items() if word in self._kind), GrpcTransport)
            transport = kind(listen or Address("127.0.0.1:0"), credentials=credentials)
        else:
            transport = self._network.transport(listen or Address(f"node-{len(self._transports)}:1"))
        if self._kind.startswith("slow"):
            transport = SlowTransport(transport, Bandwidth(2.0, HIGH_BYTES_PER_S))
        self._transports.append(transport)
        return transport

    def nowhere(self) -> Address:
        return closed_address()

    async def close(self) -> None:
        for transport in self._transports:
            await transport.close(grace_s=0.0)


async def serve_call(cluster: Cluster, handler: Callable[[bytes], Awaitable[bytes]]) -> Address:
    return await cluster.node().serve({Method.DELIVER: handler}, {})


async def serve_stream(cluster: Cluster, handler: Callable[[Stream], Awaitable[None]]) -> Address:
    return await cluster.node().serve({}, {StreamMethod.EXCHANGE: handler})


async def answer(request: bytes) -> bytes:
    return request


async def call(caller: Transport, peer: Address, request: bytes = b"", timeout_s: float = PATIENCE_S) -> bytes:
    return await caller.call(peer, Method.DELIVER, request, timeout_s=timeout_s)


async def assert_echoes(stream: Stream, *messages: bytes, end: bool = False) -> None:
    """Send each message and wait for it to come back. With `end`, the stream then ends in good order."""
    for message in messages:
        await within(stream.send(message))
        assert await within(stream.receive()) == message
    if end:
        await within(stream.end())
        assert await within(stream.receive()) is None


async def echo(stream: Stream) -> None:
    while (message := await stream.receive()) is not None:
        await stream.send(message)


async def drain(stream: Stream) -> None:
    while await stream.receive() is not None:
        pass


async def within(awaitable: Awaitable[object]) -> object:
    async with patiently(PATIENCE_S):
        return await awaitable
