"""Tests of streams whose messages go over a connection beside their gRPC call."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator

import pytest

from adpsgd_node.daemon.joining.transfer import fetching
from adpsgd_node.errors import StreamBrokenError, WireError
from adpsgd_node.ids import PROTOCOL_VERSION, Address, RunId
from adpsgd_node.net.bulk import dialer, pool, pooled_server
from adpsgd_node.net.bulk.connection_count import DISTANT_CONNECTIONS
from adpsgd_node.net.bulk.dialer import BulkDialer
from adpsgd_node.net.bulk.link_meter import LinkMeter
from adpsgd_node.net.bulk.listener import PREAMBLE, TICKET_BYTES, BulkListener
from adpsgd_node.net.bulk.message_socket import MessageSocket
from adpsgd_node.net.bulk.pool import BULK_KEY, MAX_IDLE
from adpsgd_node.net.bulk.pooled_server import PooledServer
from adpsgd_node.net.bulk.secret import SALT_BYTES, issue_secret
from adpsgd_node.net.credentials import split_address
from adpsgd_node.net.grpc_transport import GrpcTransport
from adpsgd_node.net.transport import BULK_BYTES, Stream, StreamMethod
from adpsgd_node.wire.model import FetchRequest
from support.closed_port import closed_address
from support.transport_cluster import MakeTransport, assert_echoes, echo, within

pytestmark = pytest.mark.extended

Calls = list[tuple[object, ...]]
Ends = tuple[MessageSocket, MessageSocket]


@pytest.fixture
def accepted(monkeypatch: pytest.MonkeyPatch) -> Calls:
    """Note each bulk connection that any listener takes."""
    return counted(monkeypatch, BulkListener, "_serve")


async def exchange(caller: GrpcTransport, peer: Address, streams: int = 1, *, bulk: bool = True) -> None:
    for _ in range(streams):
        await assert_echoes(await within(caller.open(peer, StreamMethod.EXCHANGE, bulk=bulk)), b"1", end=True)


def counted(monkeypatch: pytest.MonkeyPatch, owner: type, method: str) -> Calls:
    """Note the arguments of each call of a method."""
    calls, work = [], getattr(owner, method)
    monkeypatch.setattr(owner, method, lambda *arguments: calls.append(arguments) or work(*arguments))
    return calls


async def test_streams_that_end_in_good_order_share_one_connection(
    transport: MakeTransport, accepted: Calls, monkeypatch: pytest.MonkeyPatch
) -> None:
    offered = counted(monkeypatch, PooledServer, "offer")
    peer, caller = await transport().serve({}, {StreamMethod.EXCHANGE: echo}), transport()
    for size in (0, 1, 100_000, 5_000_000):
        await assert_echoes(await caller.open(peer, StreamMethod.EXCHANGE, bulk=True), bytes(size), b"more", end=True)
    assert len(accepted) == 1
    assert len(offered) == 1, "streams that follow need no call of their own"


async def test_stream_that_the_answering_side_ends_first_leaves_the_connection_whole(
    transport: MakeTransport, accepted: Calls
) -> None:
    async def decline(stream: Stream) -> None:
        await stream.receive()
        await stream.send(b"no")

    peer, caller = await transport().serve({}, {StreamMethod.EXCHANGE: decline}), transport()
    for _ in range(5):
        stream = await caller.open(peer, StreamMethod.EXCHANGE, bulk=True)
        await stream.send(b"may I?")
        assert await within(stream.receive()) == b"no"
        await stream.end()
        assert await within(stream.receive()) is None
    assert len(accepted) == 1


async def test_broken_stream_takes_its_connection_with_it(transport: MakeTransport, accepted: Calls) -> None:
    peer, caller = await transport().serve({}, {StreamMethod.EXCHANGE: echo}), transport()
    broken = await caller.open(peer, StreamMethod.EXCHANGE, bulk=True)
    await broken.send(b"1")
    broken.cancel()
    await exchange(caller, peer)
    assert len(accepted) == 2


async def test_small_stream_needs_no_connection_of_its_own_unless_others_follow(
    transport: MakeTransport, accepted: Calls
) -> None:
    peer, caller = await transport().serve({}, {StreamMethod.EXCHANGE: echo}), transport()
    await exchange(caller, peer, bulk=False)
    assert accepted == []
    await exchange(caller, peer, 3, bulk=False)
    assert len(accepted) == 1


async def test_peers_that_are_too_many_for_pooled_connections_are_called_each_time(
    transport: MakeTransport, accepted: Calls
) -> None:
    peers = [await transport().serve({}, {StreamMethod.EXCHANGE: echo}) for _ in range(MAX_IDLE + 1)]
    caller = transport()
    for peer in peers * 2:
        await exchange(caller, peer, bulk=False)
    assert accepted == []


@pytest.mark.parametrize(("constant", "value"), [("IDLE_S", 0.0), ("AGE_S", -1.0)])
async def test_pooled_connection_that_the_peer_has_closed_is_replaced(
    transport: MakeTransport, accepted: Calls, monkeypatch: pytest.MonkeyPatch, constant: str, value: float
) -> None:
    monkeypatch.setattr(pooled_server, constant, value)
    peer, caller = await transport().serve({}, {StreamMethod.EXCHANGE: echo}), transport()
    for _ in range(2):
        await exchange(caller, peer)
        ((kept, _),) = caller._pool._idle.values()
        while not kept.connection.unusable:
            await asyncio.sleep(0.01)  # between two looks
    assert len(accepted) == 2


async def test_the_caller_gives_up_an_old_connection_before_the_peer_closes_it(
    transport: MakeTransport, accepted: Calls, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pool, "AGE_S", 0.0)
    peer = await transport().serve({}, {StreamMethod.EXCHANGE: echo})
    await exchange(transport(), peer, 3)
    assert len(accepted) == 3


async def test_last_stream_closes_its_connection_with_its_end(connected: Ends) -> None:
    one, other = connected
    assert other.end_and_close()
    assert await within(one.receive(10)) is None
    assert one.unusable  # at once: no moment is left in which another stream could begin
    assert one.send_now(b"late", last=True)
    assert await within(other.receive(10)) == b"late"
    assert await within(other.receive(10)) is None


async def test_stream_that_is_over_does_no_harm_to_the_next_on_its_pooled_connection(transport: MakeTransport) -> None:
    peer, caller = await transport().serve({}, {StreamMethod.EXCHANGE: echo}), transport()
    before = await caller.open(peer, StreamMethod.EXCHANGE, bulk=True)
    await assert_echoes(before, b"1", end=True)
    after = await caller.open(peer, StreamMethod.EXCHANGE, bulk=True)
    await within(after.send(b"2"))
    assert await within(before.receive()) is None
    await before.end()
    with pytest.raises(StreamBrokenError, match="the stream has ended"):
        await before.send(b"3")
    before.cancel()
    assert await within(after.receive()) == b"2"


@pytest.mark.parametrize("offer", ["", "x y", "0", "00", "00" * TICKET_BYTES])
async def test_offer_that_leads_nowhere_leaves_all_to_grpc(
    transport: MakeTransport, monkeypatch: pytest.MonkeyPatch, offer: str
) -> None:
    """Nothing a peer says is trusted."""
    monkeypatch.setattr(PooledServer, "offer", lambda *_: (((BULK_KEY, offer),), None))
    peer = await transport().serve({}, {StreamMethod.EXCHANGE: echo})
    await exchange(transport(), peer, 2)


async def test_server_that_closes_waits_for_no_idle_pooled_connection(transport: MakeTransport) -> None:
    server, caller = transport(), transport()
    peer = await server.serve({}, {StreamMethod.EXCHANGE: echo})
    await exchange(caller, peer)
    await asyncio.wait_for(server.close(grace_s=60.0), 5.0)


async def test_failure_on_a_pooled_connection_is_told_and_ends_it(transport: MakeTransport, accepted: Calls) -> None:
    async def refuse(stream: Stream) -> None:
        if await stream.receive() == b"bad":
            raise WireError("that was bad")

    peer, caller = await transport().serve({}, {StreamMethod.EXCHANGE: refuse}), transport()
    for message in (b"good", b"bad", b"good"):
        stream = await caller.open(peer, StreamMethod.EXCHANGE, bulk=True)
        await within(stream.send(message))
        await within(stream.end())
        if message == b"good":
            assert await within(stream.receive()) is None
        else:
            with pytest.raises(StreamBrokenError, match="that was bad"):
                await within(stream.receive())
    assert len(accepted) == 2


async def test_connection_that_does_not_get_through_leaves_all_to_grpc_with_one_warning(
    transport: MakeTransport, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """As behind a proxy that passes only gRPC."""
    connect, closed = dialer._connect, closed_address()
    monkeypatch.setattr(dialer, "_connect", lambda _: connect(closed))
    peer = await transport().serve({}, {StreamMethod.EXCHANGE: echo})
    dialed = counted(monkeypatch, BulkDialer, "_dial")
    await exchange(transport(), peer, 3)
    assert len(dialed) == 1  # and left alone then
    (warning,) = caplog.messages
    assert all(part in warning for part in (peer, "Connection refused", "proxy"))


async def test_copy_of_a_small_model_from_a_distant_peer_has_one_connection_of_its_own(
    transport: MakeTransport, accepted: Calls, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(LinkMeter, "begin", lambda *_: DISTANT_CONNECTIONS)
    peer = await transport().serve({}, {StreamMethod.FETCH: echo})
    request = FetchRequest(PROTOCOL_VERSION, RunId("run"), bytes(32))
    for total, connections in ((BULK_BYTES - 1, 1), (BULK_BYTES, DISTANT_CONNECTIONS)):
        accepted.clear()
        async with fetching(transport(), peer, request, total) as answer:
            assert await within(answer.receive()) == request
        assert len(accepted) == connections


async def test_node_that_offers_no_connection_is_served_by_grpc(
    transport: MakeTransport, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pooled_server, "BULK_KEY", "unknown")
    peer = await transport().serve({}, {StreamMethod.EXCHANGE: echo})
    await exchange(transport(), peer)


@pytest.mark.parametrize("shown", [b"", bytes(TICKET_BYTES), b"x" * 15, b"GET / HTTP/1.1\r\n"])
async def test_connection_without_a_ticket_is_closed_at_once(listen, shown: bytes) -> None:
    listener, peer = listen(must_seal=False)
    _, coming = listener.issue_ticket()
    reader, writer = await asyncio.open_connection(*split_address(peer))
    writer.write(PREAMBLE + len(shown).to_bytes(4, "little") + shown)
    with contextlib.suppress(ConnectionResetError):  # one way to close it
        assert await within(reader.read()) == b""
    writer.close()
    assert not coming.done()


async def test_message_longer_than_allowed_is_refused_before_it_comes(
    ends: tuple[socket.socket, MessageSocket],
) -> None:
    there, connection = ends
    there.sendall((1 << 30).to_bytes(4, "little"))
    with pytest.raises(StreamBrokenError, match="1073741824 bytes.*at most 1000"):
        await within(connection.receive(1000))


async def test_a_node_with_a_key_takes_no_connection_that_is_not_sealed(listen) -> None:
    listener, peer = listen(must_seal=True)
    ticket, coming = listener.issue_ticket()
    assert await BulkDialer().connect(peer, [ticket]) is None
    assert not coming.done()


@pytest.fixture(params=[False, True], ids=["plain", "sealed"])
async def connected(request: pytest.FixtureRequest, listen) -> AsyncIterator[Ends]:
    """Give both ends of a connection."""
    listener, peer = listen(must_seal=request.param)
    secret = issue_secret("00" * SALT_BYTES)[0] if request.param else b""
    ticket, coming = listener.issue_ticket(secret)
    calling = await BulkDialer().connect(peer, [ticket], secret=secret)
    assert calling is not None
    yield calling, await within(coming)  # type: ignore[misc]
    calling.cancel()


async def test_what_is_sent_at_once_comes_whole_and_in_order(connected: Ends) -> None:
    one, other = connected
    messages = [bytes([number]) * (200_000 + number) for number in range(60)]  # more than a socket takes at once

    async def send() -> int:
        waited = 0
        for message in messages:
            if not one.send_now(message):
                waited += 1
                await one.send(message)
        assert not one.stream_ended
        await one.end()
        return waited

    sending = asyncio.create_task(send())
    await asyncio.sleep(0.05)  # until the connection is full
    for message in messages:
        assert await within(other.receive(1 << 20)) == message
    assert await within(other.receive(1 << 20)) is None
    assert 0 < await sending < len(messages)


async def test_end_may_go_with_the_last_message(connected: Ends) -> None:
    one, other = connected
    assert one.send_now(b"first")
    assert one.send_now(memoryview(b"last"), last=True)
    assert await within(other.receive(10)) == b"first"
    assert await within(other.receive(10)) == b"last"
    assert await within(other.receive(10)) is None
    assert other.end_now()
    assert await within(one.receive(10)) is None
    assert one.stream_ended
    assert other.stream_ended


async def test_nothing_is_sent_at_once_on_a_broken_connection(connected: Ends) -> None:
    one, other = connected
    other.cancel()
    with pytest.raises(StreamBrokenError):
        await within(one.receive(10))
    assert not one.send_now(b"x")
    assert not one.end_now()
    with pytest.raises(StreamBrokenError):
        await within(one.send(b"x"))


async def test_a_stream_that_is_cancelled_while_it_connects_releases_its_channel(
    transport: MakeTransport, accepted: Calls, monkeypatch: pytest.MonkeyPatch
) -> None:
    peer, caller = await transport().serve({}, {StreamMethod.EXCHANGE: echo}), transport()
    dials, released = asyncio.Event(), asyncio.Event()
    release = caller._channels.release
    with monkeypatch.context() as frozen:
        frozen.setattr(BulkDialer, "_dial", lambda *_: dials.set() or asyncio.Event().wait())
        frozen.setattr(caller._channels, "release", lambda *given: released.set() or release(*given))
        opening = asyncio.create_task(caller.open(peer, StreamMethod.EXCHANGE, bulk=True))
        await within(dials.wait())
        (stream,) = caller._streams
        opening.cancel()
        await within(released.wait())
        assert stream._call.cancelled()
    await exchange(caller, peer)
    assert len(accepted) == 1, "the peer keeps its bulk connections"
