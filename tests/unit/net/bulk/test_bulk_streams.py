"""Tests of streams whose messages go over a connection beside their gRPC call."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import socket
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import pytest

from adpsgd_node.errors import StreamBrokenError, WireError
from adpsgd_node.ids import Address
from adpsgd_node.net import grpc_transport
from adpsgd_node.net.bulk import pool, pooled_server
from adpsgd_node.net.bulk.dialer import BulkDialer
from adpsgd_node.net.bulk.listener import TICKET_BYTES, BulkListener
from adpsgd_node.net.bulk.message_socket import MessageSocket
from adpsgd_node.net.bulk.pool import BULK_KEY, MAX_IDLE
from adpsgd_node.net.bulk.pooled_server import PooledServer
from adpsgd_node.net.bulk.secret import issue_secret
from adpsgd_node.net.credentials import Credentials
from adpsgd_node.net.grpc_transport import GrpcTransport
from adpsgd_node.net.transport import Stream, StreamMethod
from adpsgd_node.system import linux
from adpsgd_node.system.linux import MFD_NOEXEC_SEAL
from support.authority import key_file, keyed
from support.transport_cluster import echo, within

pytestmark = pytest.mark.extended

HERE = Address("127.0.0.1:0")
MakeTransport = Callable[..., GrpcTransport]
KINDS = ("plain", "tls", "sealed")
"""How a connection may be protected."""


@pytest.fixture
async def transport() -> AsyncIterator[MakeTransport]:
    made: list[GrpcTransport] = []

    def make(credentials: Credentials | None = None) -> GrpcTransport:
        made.append(GrpcTransport(HERE, credentials=credentials))
        return made[-1]

    yield make
    for each in made:
        await each.close(grace_s=0.0)


@pytest.fixture
def accepted(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Note each bulk connection that any listener takes."""
    hosts: list[str] = []
    serve = BulkListener._serve

    async def noted(self: BulkListener, connection: socket.socket, address: tuple) -> None:
        hosts.append(address[0])
        await serve(self, connection, address)

    monkeypatch.setattr(BulkListener, "_serve", noted)
    return hosts


async def exchange(stream: Stream, *messages: bytes) -> None:
    for message in messages:
        await within(stream.send(message))
        assert await within(stream.receive()) == message
    await within(stream.end())
    assert await within(stream.receive()) is None


async def test_streams_that_end_in_good_order_share_one_connection(
    transport: MakeTransport, accepted: list[str]
) -> None:
    peer = await transport().serve({}, {StreamMethod.EXCHANGE: echo})
    caller = transport()
    for size in (0, 1, 100_000, 5_000_000):
        await exchange(await caller.open(peer, StreamMethod.EXCHANGE, bulk=True), bytes(size), b"more")
    assert len(accepted) == 1


async def test_stream_that_the_answering_side_ends_first_leaves_the_connection_whole(
    transport: MakeTransport, accepted: list[str]
) -> None:
    async def decline(stream: Stream) -> None:
        await stream.receive()
        await stream.send(b"no")

    peer = await transport().serve({}, {StreamMethod.EXCHANGE: decline})
    caller = transport()
    for _ in range(5):
        stream = await caller.open(peer, StreamMethod.EXCHANGE, bulk=True)
        await stream.send(b"may I?")
        assert await within(stream.receive()) == b"no"
        await stream.end()
        assert await within(stream.receive()) is None
    assert len(accepted) == 1


async def test_broken_stream_takes_its_connection_with_it(transport: MakeTransport, accepted: list[str]) -> None:
    peer = await transport().serve({}, {StreamMethod.EXCHANGE: echo})
    caller = transport()
    broken = await caller.open(peer, StreamMethod.EXCHANGE, bulk=True)
    await broken.send(b"1")
    broken.cancel()
    await exchange(await caller.open(peer, StreamMethod.EXCHANGE, bulk=True), b"2")
    assert len(accepted) == 2


async def test_small_stream_needs_no_connection_of_its_own_unless_others_follow(
    transport: MakeTransport, accepted: list[str]
) -> None:
    peer, caller = await transport().serve({}, {StreamMethod.EXCHANGE: echo}), transport()
    await exchange(await caller.open(peer, StreamMethod.EXCHANGE), b"1")
    assert accepted == []
    for _ in range(3):
        await exchange(await caller.open(peer, StreamMethod.EXCHANGE), b"2")
    assert len(accepted) == 1


async def test_peers_that_are_too_many_for_pooled_connections_are_called_each_time(
    transport: MakeTransport, accepted: list[str]
) -> None:
    peers = [await transport().serve({}, {StreamMethod.EXCHANGE: echo}) for _ in range(MAX_IDLE + 1)]
    caller = transport()
    for peer in peers * 2:
        await exchange(await caller.open(peer, StreamMethod.EXCHANGE), b"1")
    assert accepted == []


async def test_streams_that_follow_need_no_call_of_their_own(
    transport: MakeTransport, monkeypatch: pytest.MonkeyPatch
) -> None:
    offered = 0
    offer = PooledServer.offer

    def counted(self: PooledServer, context: object) -> object:
        nonlocal offered
        offered += 1
        return offer(self, context)  # type: ignore[arg-type]

    monkeypatch.setattr(PooledServer, "offer", counted)
    peer, caller = await transport().serve({}, {StreamMethod.EXCHANGE: echo}), transport()
    for _ in range(5):
        await exchange(await caller.open(peer, StreamMethod.EXCHANGE, bulk=True), b"1")
    assert offered == 1


@pytest.mark.parametrize(("constant", "value"), [("IDLE_S", 0.0), ("AGE_S", -1.0)])
async def test_pooled_connection_that_the_peer_has_closed_is_replaced(
    transport: MakeTransport, accepted: list[str], monkeypatch: pytest.MonkeyPatch, constant: str, value: float
) -> None:
    monkeypatch.setattr(pooled_server, constant, value)
    peer, caller = await transport().serve({}, {StreamMethod.EXCHANGE: echo}), transport()
    for _ in range(2):
        await exchange(await caller.open(peer, StreamMethod.EXCHANGE, bulk=True), b"1")
        ((kept, _),) = caller._pool._idle.values()
        while not kept.connection.unusable:
            await asyncio.sleep(0.01)  # between two looks
    assert len(accepted) == 2


async def test_stream_begins_on_no_pooled_connection_that_an_earlier_release_may_be_closing(
    transport: MakeTransport, accepted: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Such a peer closes a pooled connection by its age, between two streams, and says nothing before."""
    monkeypatch.setattr(pool, "AGE_S", 0.0)
    peer, caller = await transport().serve({}, {StreamMethod.EXCHANGE: echo}), transport()
    for _ in range(3):
        await exchange(await caller.open(peer, StreamMethod.EXCHANGE, bulk=True), b"1")
    assert len(accepted) == 3


@pytest.mark.parametrize("kind", KINDS)
async def test_last_stream_closes_its_connection_with_its_end(tmp_path: Path, kind: str) -> None:
    async with connected(tmp_path, kind) as (one, other):
        assert other.end_and_close()
        assert await within(one.receive(10)) is None
        assert one.unusable  # at once: no moment is left in which another stream could begin
        assert one.send_now(b"late", last=True)
        assert await within(other.receive(10)) == b"late"
        assert await within(other.receive(10)) is None


async def test_caller_that_knows_of_no_further_streams_gets_one(
    transport: MakeTransport, accepted: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """As one of an earlier release."""
    monkeypatch.setattr(grpc_transport, "REUSE", "1")
    peer, caller = await transport().serve({}, {StreamMethod.EXCHANGE: echo}), transport()
    for _ in range(2):
        await exchange(await caller.open(peer, StreamMethod.EXCHANGE, bulk=True), b"1")
    assert len(accepted) == 2


async def test_stream_that_is_over_does_no_harm_to_the_next_on_its_pooled_connection(transport: MakeTransport) -> None:
    peer, caller = await transport().serve({}, {StreamMethod.EXCHANGE: echo}), transport()
    before = await caller.open(peer, StreamMethod.EXCHANGE, bulk=True)
    await exchange(before, b"1")
    after = await caller.open(peer, StreamMethod.EXCHANGE, bulk=True)
    await within(after.send(b"2"))
    assert await within(before.receive()) is None
    await before.end()
    with pytest.raises(StreamBrokenError, match="the stream has ended"):
        await before.send(b"3")
    before.cancel()
    assert await within(after.receive()) == b"2"


@pytest.mark.parametrize("offer", ["", "7900", "x y", "70000 00", "7900 zz again", "1 00 again"])
async def test_offer_that_leads_nowhere_leaves_all_to_grpc(
    transport: MakeTransport, monkeypatch: pytest.MonkeyPatch, offer: str
) -> None:
    monkeypatch.setattr(
        PooledServer,
        "offer",
        lambda *_: (((BULK_KEY, offer),), None),  # nothing a peer says is trusted
    )
    peer, caller = await transport().serve({}, {StreamMethod.EXCHANGE: echo}), transport()
    for _ in range(2):
        await exchange(await within(caller.open(peer, StreamMethod.EXCHANGE, bulk=True)), b"1")


async def test_server_that_closes_waits_for_no_idle_pooled_connection(transport: MakeTransport) -> None:
    server, caller = transport(), transport()
    peer = await server.serve({}, {StreamMethod.EXCHANGE: echo})
    await exchange(await caller.open(peer, StreamMethod.EXCHANGE, bulk=True), b"1")
    await asyncio.wait_for(server.close(grace_s=60.0), 5.0)


async def test_failure_on_a_pooled_connection_is_told_and_ends_it(
    transport: MakeTransport, accepted: list[str]
) -> None:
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
    with socket.socket() as nobody:
        nobody.bind(("127.0.0.1", 0))  # and does not listen

        def start(self: BulkListener, listen: Address, port: int) -> None:
            del listen, port
            self.port = nobody.getsockname()[1]

        monkeypatch.setattr(BulkListener, "start", start)
        peer = await transport().serve({}, {StreamMethod.EXCHANGE: echo})
        dialed = 0
        dial = BulkDialer._dial

        async def counted(self: BulkDialer, *arguments: object) -> MessageSocket:
            nonlocal dialed
            dialed += 1
            return await dial(self, *arguments)  # type: ignore[arg-type]

        monkeypatch.setattr(BulkDialer, "_dial", counted)
        caller = transport()
        for _ in range(3):
            await exchange(await caller.open(peer, StreamMethod.EXCHANGE, bulk=True), b"1")
        assert dialed == 1  # and left alone then
        (warning,) = caplog.messages
        assert warning.startswith(f"averaging the model with the node at {peer} takes longer")
        assert "Connection refused" in warning
        assert "in the firewall of that machine, or install a later version" in warning


async def test_kernel_that_refuses_files_which_could_be_run_costs_no_speed(
    transport: MakeTransport, accepted: list[str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    make = linux.memfd_create

    def strict(name: str, flags: int) -> int:  # Linux 6.3 to 6.5 with vm.memfd_noexec = 2
        if not flags & MFD_NOEXEC_SEAL:
            raise PermissionError(errno.EACCES, "Permission denied")
        return make(name, flags & ~MFD_NOEXEC_SEAL)

    monkeypatch.setattr(linux, "memfd_create", strict)
    monkeypatch.setattr(
        pooled_server, "SEAL_KEY", "unknown"
    )  # only nodes that do not seal messages use the certificate
    credentials = keyed(key_file(tmp_path))
    peer = await transport(credentials).serve({}, {StreamMethod.EXCHANGE: echo})
    caller = transport(credentials)
    for _ in range(2):
        await exchange(await caller.open(peer, StreamMethod.EXCHANGE, bulk=True), b"1")
    assert len(accepted) == 1
    assert not caller._dialer.recently_failed(peer)


async def test_certificate_that_cannot_be_shown_leaves_all_to_grpc_with_a_warning_on_each_side(
    transport: MakeTransport, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    make, made = linux.memfd_create, []

    def full(name: str, flags: int) -> int:
        if made:
            raise OSError(errno.EMFILE, "Too many open files")
        made.append(make(name, flags))  # of the caller, which must connect before the peer needs its certificate
        return made[0]

    monkeypatch.setattr(linux, "memfd_create", full)
    monkeypatch.setattr(pooled_server, "SEAL_KEY", "unknown")
    credentials = keyed(key_file(tmp_path))
    peer = await transport(credentials).serve({}, {StreamMethod.EXCHANGE: echo})
    caller = transport(credentials)
    for _ in range(3):
        await exchange(await caller.open(peer, StreamMethod.EXCHANGE, bulk=True), b"1")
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
    await exchange(await transport().open(peer, StreamMethod.EXCHANGE, bulk=True), b"1")


@pytest.mark.parametrize("shown", [b"", bytes(TICKET_BYTES), b"x" * 15, b"GET / HTTP/1.1\r\n"])
async def test_connection_without_a_ticket_is_closed_at_once(shown: bytes) -> None:
    listener = BulkListener(Credentials())
    listener.start(HERE, 0)
    _, coming = listener.issue_ticket()
    reader, writer = await asyncio.open_connection("127.0.0.1", listener.port)
    writer.write(len(shown).to_bytes(4, "little") + shown)
    with contextlib.suppress(ConnectionResetError):  # one way to close it
        assert await within(reader.read()) == b""
    writer.close()
    assert not coming.done()
    await listener.close()


async def test_message_longer_than_allowed_is_refused_before_it_comes() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        there = socket.create_connection(server.getsockname())
        connection = MessageSocket(server.accept()[0], "test")
    with there:
        there.sendall((1 << 30).to_bytes(4, "little"))
        with pytest.raises(StreamBrokenError, match="1073741824 bytes, but this node accepts at most 1000"):
            await within(connection.receive(1000))


async def test_stranger_without_the_key_gets_no_connection(tmp_path: Path) -> None:
    credentials = keyed(key_file(tmp_path))
    listener = BulkListener(credentials)
    listener.start(HERE, 0)
    ticket, coming = listener.issue_ticket()
    peer = Address(f"127.0.0.1:{listener.port}")
    assert await BulkDialer(Credentials()).connect(peer, listener.port, [ticket], "") is None  # speaks no TLS
    other = tmp_path / "other"
    other.mkdir()
    assert await BulkDialer(keyed(key_file(other))).connect(peer, listener.port, [ticket], "") is None
    assert not coming.done()
    assert await BulkDialer(credentials).connect(peer, listener.port, [ticket], "") is not None
    (await within(coming)).cancel()  # type: ignore[attr-defined]
    await listener.close()


@contextlib.asynccontextmanager
async def connected(tmp_path: Path, kind: str) -> AsyncIterator[tuple[MessageSocket, MessageSocket]]:
    """Return both ends of a connection."""
    credentials = Credentials() if kind == "plain" else keyed(key_file(tmp_path))
    listener = BulkListener(credentials)
    listener.start(HERE, 0)
    secret = issue_secret("1")[0] if kind == "sealed" else b""
    ticket, coming = listener.issue_ticket(secret)
    peer = Address("127.0.0.1:1")
    calling = await BulkDialer(credentials).connect(peer, listener.port, [ticket], "", secret=secret)
    assert calling is not None
    yield calling, await within(coming)  # type: ignore[arg-type]
    calling.cancel()
    await listener.close()


@pytest.mark.parametrize("kind", KINDS)
async def test_what_is_sent_at_once_comes_whole_and_in_order(tmp_path: Path, kind: str) -> None:
    async with connected(tmp_path, kind) as (one, other):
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


@pytest.mark.parametrize("kind", KINDS)
async def test_end_may_go_with_the_last_message(tmp_path: Path, kind: str) -> None:
    async with connected(tmp_path, kind) as (one, other):
        assert one.send_now(b"first")
        assert one.send_now(memoryview(b"last"), last=True)
        assert await within(other.receive(10)) == b"first"
        assert await within(other.receive(10)) == b"last"
        assert await within(other.receive(10)) is None
        assert other.end_now()
        assert await within(one.receive(10)) is None
        assert one.stream_ended
        assert other.stream_ended


async def test_nothing_is_sent_at_once_on_a_broken_connection(tmp_path: Path) -> None:
    async with connected(tmp_path, "plain") as (one, other):
        other.cancel()
        with pytest.raises(StreamBrokenError):
            await within(one.receive(10))
        assert not one.send_now(b"x")
        assert not one.end_now()
        with pytest.raises(StreamBrokenError):
            await within(one.send(b"x"))
