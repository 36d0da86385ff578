"""Both nodes agree on the number of a pooled connection's connections."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator
from dataclasses import replace
from types import SimpleNamespace

import pytest

from adpsgd_node.ids import Address
from adpsgd_node.net.bulk import listener, pooled_server
from adpsgd_node.net.bulk.connection_count import LEAST_BYTES, MAX_CONNECTIONS, TcpInfo, read_tcp_info
from adpsgd_node.net.bulk.dialer import BulkDialer
from adpsgd_node.net.bulk.link_meter import LinkMeter
from adpsgd_node.net.bulk.listener import BulkListener
from adpsgd_node.net.bulk.message_socket import MessageSocket
from adpsgd_node.net.bulk.pool import BULK_KEY
from adpsgd_node.net.grpc_transport import GrpcTransport
from adpsgd_node.net.transport import StreamMethod
from support.transport_cluster import (
    StripedTransport,
    assert_echoes,
    echo,
    within,
)

HERE = Address("127.0.0.1:0")
MESSAGE = bytes(range(256)) * 4096


class Pair:
    """A node that answers, and one that calls it and wants three connections."""

    def __init__(self) -> None:
        self.server, self.caller = GrpcTransport(HERE), StripedTransport(HERE)
        self.tickets = 0
        """Number of tickets that were shown to the answering node."""

    async def exchange(self) -> None:
        """Exchange one message over a stream."""
        stream = await within(self.caller.open(self.peer, StreamMethod.EXCHANGE))
        await assert_echoes(stream, MESSAGE, end=True)

    async def start(self) -> None:
        self.peer = await self.server.serve({}, {StreamMethod.EXCHANGE: echo})


@pytest.fixture
async def pair(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Pair]:
    pair = Pair()
    match = BulkListener._match_ticket

    async def counted(self: BulkListener, connection: MessageSocket) -> asyncio.Future[MessageSocket]:
        pair.tickets += 1
        return await match(self, connection)

    monkeypatch.setattr(BulkListener, "_match_ticket", counted)
    await pair.start()
    yield pair
    await pair.caller.close(grace_s=0.0)
    await pair.server.close(grace_s=0.0)


@pytest.mark.parametrize(
    ("change", "tickets"),
    [
        pytest.param(None, 3, id="three"),
        pytest.param((listener, "MAX_CONNECTIONS", 1), 1, id="peer with many connections"),
    ],
)
async def test_streams_share_the_connections_that_the_first_has_opened(
    pair: Pair, monkeypatch: pytest.MonkeyPatch, change: tuple[object, str, object] | None, tickets: int
) -> None:
    if change:
        monkeypatch.setattr(*change)
    for _ in range(3):
        await pair.exchange()
    assert pair.tickets == tickets


async def test_connection_that_cannot_be_opened_leaves_one(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    dial, dialed = BulkDialer._dial, 0

    async def second_fails(self: BulkDialer, *arguments: object) -> MessageSocket:
        nonlocal dialed
        dialed += 1
        if dialed == 2:
            raise ConnectionRefusedError
        return await dial(self, *arguments)  # type: ignore[arg-type]

    monkeypatch.setattr(BulkDialer, "_dial", second_fails)
    await pair.exchange()
    assert dialed == 4
    assert not pair.caller._dialer.recently_failed(pair.peer)


async def test_tickets_that_lead_nowhere_leave_all_to_grpc(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    offer = ((BULK_KEY, " ".join(["zz"] * 99)),)  # nothing a peer says is trusted
    monkeypatch.setattr(pooled_server.PooledServer, "offer", lambda *_: (offer, []))
    await pair.exchange()
    assert pair.tickets == 0


@pytest.mark.parametrize(
    ("asked", "given"),
    [(None, 0), ("", 0), ("x", 0), ("-1", 0), ("2", 2), ("999", MAX_CONNECTIONS), ("9" * 5000, 0), ("²", 0)],
)
def test_number_that_a_caller_asks_for_is_limited(asked: str | None, given: int) -> None:
    assert pooled_server._read_count(asked) == given


async def test_meter_reads_what_the_kernel_has_measured() -> None:
    meter, peer = LinkMeter(), Address("n1:1")
    with socket.create_server(("127.0.0.1", 0)) as server:
        one = MessageSocket(socket.create_connection(server.getsockname()), "one")
        other = MessageSocket(server.accept()[0], "other")
    meter.measure(peer, one)()  # nothing has begun
    assert meter.begin(peer) == 1

    def unloaded() -> list[TcpInfo]:
        """Leave out the delays and repeated packets of a busy machine."""
        return [replace(info, round_trip_s=min(info.round_trip_s, 1e-4), sent_again=0) for info in one.tcp_infos()]

    ended = meter.measure(peer, SimpleNamespace(tcp_infos=unloaded))
    sending = asyncio.create_task(one.send(bytes(2 * LEAST_BYTES)))
    assert len(await other.receive(2 * LEAST_BYTES) or b"") == 2 * LEAST_BYTES
    await sending
    ended()
    assert meter.begin(peer) == 1  # this machine is near
    (info,) = one.tcp_infos()
    assert 0.0 < info.round_trip_s < 0.1
    assert info.acked_bytes > LEAST_BYTES
    one.cancel()
    other.cancel()
    assert one.tcp_infos() == []
    meter.measure(peer, one)()


def test_kernel_with_a_shorter_record_measures_nothing() -> None:
    class OldKernelSocket(socket.socket):
        def getsockopt(self, *_: object) -> bytes:  # type: ignore[override]
            return bytes(104)

    with OldKernelSocket() as old:
        assert read_tcp_info(old) is None
