"""Tests of streams whose messages go over a connection beside their gRPC call."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import socket
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from adpsgd_node.daemon.joining.transfer import fetching
from adpsgd_node.errors import StreamBrokenError, WireError
from adpsgd_node.ids import PROTOCOL_VERSION, Address, RunId
from adpsgd_node.net import grpc_transport
from adpsgd_node.net.bulk import dialer, pool, pooled_server
from adpsgd_node.net.bulk.connection_count import DISTANT_CONNECTIONS
from adpsgd_node.net.bulk.dialer import BulkDialer
from adpsgd_node.net.bulk.link_meter import LinkMeter
from adpsgd_node.net.bulk.listener import TICKET_BYTES, BulkListener
from adpsgd_node.net.bulk.message_socket import MessageSocket
from adpsgd_node.net.bulk.pool import BULK_KEY, MAX_IDLE
from adpsgd_node.net.bulk.pooled_server import PooledServer
from adpsgd_node.net.bulk.secret import issue_secret
from adpsgd_node.net.credentials import Credentials, split_address
from adpsgd_node.net.grpc_transport import GrpcTransport
from adpsgd_node.net.transport import BULK_BYTES, Stream, StreamMethod
from adpsgd_node.system import linux
from adpsgd_node.system.linux import MFD_NOEXEC_SEAL
from adpsgd_node.wire.model import FetchRequest
from support.authority import key_file, keyed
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


@pytest.mark.parametrize(
    ("module", "constant", "value"), [(pool, "AGE_S", 0.0), (grpc_transport, "REUSE", "1")], ids=["peer", "caller"]
)
async def test_no_connection_is_used_again_that_an_earlier_release_would_not_keep(
    transport: MakeTransport, accepted: Calls, monkeypatch, module: object, constant: str, value: object
) -> None:
    """Such a peer closes a pooled connection by its age without a word; such a caller knows of no further streams."""
    monkeypatch.setattr(module, constant, value)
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


@pytest.mark.parametrize("offer", ["", "{port}", "x y", "70000 00", "{port} zz again", "{port} 00 again"])
async def test_offer_that_leads_nowhere_leaves_all_to_grpc(
    transport: MakeTransport, monkeypatch: pytest.MonkeyPatch, offer: str
) -> None:
    """Nothing a peer says is trusted."""
    said = offer.format(port=split_address(closed_address())[1])
    monkeypatch.setattr(PooledServer, "offer", lambda *_: (((BULK_KEY, said),), None))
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


async def test_port_that_cannot_be_reached_leaves_all_to_grpc_with_one_warning(
    transport: MakeTransport, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """As with a peer of an earlier version, behind a firewall that lets only its gRPC port through."""
    monkeypatch.setattr(pooled_server, "SAME_PORT_KEY", "unknown")
    closed = split_address(closed_address())[1]
    monkeypatch.setattr(BulkListener, "start", lambda listener, *_: setattr(listener, "port", closed))
    peer = await transport().serve({}, {StreamMethod.EXCHANGE: echo})
    dialed = counted(monkeypatch, BulkDialer, "_dial")
    await exchange(transport(), peer, 3)
    assert len(dialed) == 1  # and left alone then
    (warning,) = caplog.messages
    assert all(part in warning for part in (peer, "Connection refused", "firewall", "later version"))


async def test_slow_answer_at_the_port_of_the_call_is_not_taken_for_a_firewall(
    transport: MakeTransport, accepted: Calls, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As on a slow link whose queue is full, because another node copies the model."""
    match = BulkListener._match_ticket

    async def late(listener: BulkListener, connection: MessageSocket) -> object:
        await asyncio.sleep(10 * dialer.SECOND_PORT_S)  # the time in the queue
        return await match(listener, connection)

    monkeypatch.setattr(dialer, "SECOND_PORT_S", 0.02)
    monkeypatch.setattr(BulkListener, "_match_ticket", late)
    peer, caller = await transport().serve({}, {StreamMethod.EXCHANGE: echo}), transport()
    await exchange(caller, peer)
    assert len(accepted) == 1
    assert not caller._dialer.recently_failed(peer)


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


async def test_kernel_that_refuses_files_which_could_be_run_costs_no_speed(
    transport: MakeTransport, accepted: Calls, monkeypatch: pytest.MonkeyPatch, key: Credentials
) -> None:
    make = linux.memfd_create

    def strict(name: str, flags: int) -> int:  # Linux 6.3 to 6.5 with vm.memfd_noexec = 2
        if not flags & MFD_NOEXEC_SEAL:
            raise PermissionError(errno.EACCES, "Permission denied")
        return make(name, flags & ~MFD_NOEXEC_SEAL)

    monkeypatch.setattr(linux, "memfd_create", strict)
    monkeypatch.setattr(pooled_server, "SEAL_KEY", "unknown")  # nodes that seal messages use no certificate
    peer, caller = await transport(key).serve({}, {StreamMethod.EXCHANGE: echo}), transport(key)
    await exchange(caller, peer, 2)
    assert len(accepted) == 1
    assert not caller._dialer.recently_failed(peer)


async def test_certificate_that_cannot_be_shown_leaves_all_to_grpc_with_a_warning_on_each_side(
    transport: MakeTransport, monkeypatch: pytest.MonkeyPatch, key: Credentials, caplog: pytest.LogCaptureFixture
) -> None:
    make, made = linux.memfd_create, []

    def full(name: str, flags: int) -> int:
        if made:
            raise OSError(errno.EMFILE, "Too many open files")
        made.append(make(name, flags))  # of the caller, which must connect before the peer needs its certificate
        return made[0]

    monkeypatch.setattr(linux, "memfd_create", full)
    monkeypatch.setattr(pooled_server, "SEAL_KEY", "unknown")
    peer, caller = await transport(key).serve({}, {StreamMethod.EXCHANGE: echo}), transport(key)
    await exchange(caller, peer, 3)
    assert len(caplog.messages) == 2
    assert all("takes longer than necessary" in text for text in caplog.messages)
    assert "Too many open files" in caplog.messages[0]


async def test_node_that_offers_no_connection_is_served_by_grpc(
    transport: MakeTransport, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As one of an earlier release, which does not know the question."""
    monkeypatch.setattr(BulkListener, "start", lambda *_: None)
    monkeypatch.setattr(pooled_server, "SAME_PORT_KEY", "unknown")
    peer = await transport().serve({}, {StreamMethod.EXCHANGE: echo})
    await exchange(transport(), peer)


@pytest.mark.parametrize("shown", [b"", bytes(TICKET_BYTES), b"x" * 15, b"GET / HTTP/1.1\r\n"])
async def test_connection_without_a_ticket_is_closed_at_once(listen, shown: bytes) -> None:
    listener = listen(Credentials())
    _, coming = listener.issue_ticket()
    reader, writer = await asyncio.open_connection("127.0.0.1", listener.port)
    writer.write(len(shown).to_bytes(4, "little") + shown)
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


async def test_stranger_without_the_key_gets_no_connection(listen, key: Credentials, tmp_path: Path) -> None:
    listener = listen(key)
    ticket, coming = listener.issue_ticket()
    peer = Address(f"127.0.0.1:{listener.port}")
    for stranger in (Credentials(), keyed(key_file(tmp_path, "other.key"))):
        assert await BulkDialer(stranger).connect(peer, listener.port, [ticket], "") is None
    assert not coming.done()
    assert await BulkDialer(key).connect(peer, listener.port, [ticket], "") is not None
    (await within(coming)).cancel()  # type: ignore[attr-defined]


@pytest.fixture(params=["plain", "tls", "sealed"])
async def connected(request: pytest.FixtureRequest, listen, key: Credentials) -> AsyncIterator[Ends]:
    """Give both ends of a connection, in each way in which it may be protected."""
    credentials = Credentials() if request.param == "plain" else key
    listener = listen(credentials)
    secret = issue_secret("1")[0] if request.param == "sealed" else b""
    ticket, coming = listener.issue_ticket(secret)
    peer = Address(f"127.0.0.1:{listener.port}")
    calling = await BulkDialer(credentials).connect(peer, listener.port, [ticket], "", secret=secret)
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
