"""What only the gRPC transport does; the rest is in the conformance suite."""

from __future__ import annotations

import asyncio
import gc
import socket
from pathlib import Path

import grpc.aio
import pytest

from adpsgd_node.errors import (
    BindError,
    ConfigError,
    DeadlineError,
    RemoteError,
    StreamBrokenError,
    UnreachableError,
)
from adpsgd_node.ids import Address
from adpsgd_node.net.bulk import pooled_server
from adpsgd_node.net.bulk.pool import BULK_KEY
from adpsgd_node.net.channel import MAX_SILENT_CALLS, LinkConfig
from adpsgd_node.net.credentials import Credentials, split_address
from adpsgd_node.net.grpc_transport import GrpcTransport
from adpsgd_node.net.transport import Method, StreamMethod
from adpsgd_node.wire import limits
from adpsgd_node.wire.chunk import encode_chunk
from support.tcp_path import TcpPath, read_some
from support.transport_cluster import PATIENCE_S, MakeTransport, answer, assert_echoes, call, echo, within

METHODS = {Method.DELIVER: answer}, {StreamMethod.EXCHANGE: echo}


@pytest.fixture
def server(transport: MakeTransport) -> GrpcTransport:
    return transport(config=LinkConfig(max_concurrent_calls=2))


@pytest.fixture
async def peer(server: GrpcTransport) -> Address:
    return await server.serve(*METHODS)


@pytest.fixture
def caller(transport: MakeTransport) -> GrpcTransport:
    return transport()


def test_exposed_port_is_refused_before_anything_starts() -> None:
    with pytest.raises(ConfigError, match="--insecure"):
        GrpcTransport(Address("0.0.0.0:0"))


async def test_connection_that_is_too_old_is_followed_by_another_without_a_call_or_stream_lost(
    transport: MakeTransport, caller: GrpcTransport
) -> None:
    peer = await transport(config=LinkConfig(max_connection_age_s=0.2)).serve(*METHODS)
    async with TcpPath.to(peer) as way, asyncio.timeout(PATIENCE_S):
        stream = await caller.open(way.address, StreamMethod.EXCHANGE)
        while way.connections < 4:
            assert await call(caller, way.address, b"1") == b"1"
            await assert_echoes(stream, b"2")
        await assert_echoes(stream, end=True)


async def test_largest_chunk_passes_both_ways(peer: Address, caller: GrpcTransport) -> None:
    message = encode_chunk(limits.MAX_CHUNK_COUNT - 1, 0, bytes(limits.MAX_CHUNK_BYTES)).message
    stream = await caller.open(peer, StreamMethod.EXCHANGE)
    sending = asyncio.create_task(stream.send(message))
    assert await asyncio.wait_for(stream.receive(), PATIENCE_S) == message
    await sending
    stream.cancel()


async def test_bytes_that_are_no_http2_leave_the_server_unharmed(peer: Address, caller: GrpcTransport) -> None:
    for garbage in (b"GET / HTTP/1.1\r\n\r\n", b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + b"\xff" * 5000, b"\0" * 5000):
        reader, writer = await asyncio.open_connection(*split_address(peer))
        writer.write(garbage)
        while await asyncio.wait_for(read_some(reader), PATIENCE_S):
            pass
        writer.close()
    assert await call(caller, peer, b"1") == b"1"


async def test_calls_beyond_the_limit_are_refused_at_once(peer: Address, caller: GrpcTransport) -> None:
    streams = [await caller.open(peer, StreamMethod.EXCHANGE) for _ in range(2)]
    for stream in streams:
        await assert_echoes(stream, b"1")
    with pytest.raises(RemoteError, match="RESOURCE_EXHAUSTED"):
        await call(caller, peer)
    for stream in streams:
        stream.cancel()


@pytest.mark.parametrize("long_away", [False, True])
async def test_peer_that_comes_back_is_found_again(
    transport: MakeTransport, server: GrpcTransport, peer: Address, caller: GrpcTransport, long_away: bool
) -> None:
    assert await call(caller, peer, b"1") == b"1"
    await server.close(grace_s=0.0)
    if long_away:
        for _ in range(20):  # as many would have gRPC wait for seconds before it tries again
            with pytest.raises(UnreachableError):
                await call(caller, peer)
        stream = await caller.open(peer, StreamMethod.EXCHANGE)
        with pytest.raises(StreamBrokenError):
            await within(stream.receive())
    await transport(listen=peer).serve(*METHODS)
    if long_away:
        await assert_echoes(await caller.open(peer, StreamMethod.EXCHANGE), b"2", end=True)
    assert await call(caller, peer, b"3") == b"3"


async def test_path_that_swallowed_everything_is_used_again_by_the_first_call_once_it_heals(
    peer: Address, caller: GrpcTransport
) -> None:
    async with TcpPath.to(peer) as path:
        path.cut = True  # who connects meanwhile is never answered
        with pytest.raises(DeadlineError):
            await call(caller, path.address, timeout_s=0.2)
        path.cut = False

        # Old connections stay dead, as they would for a while in which TCP waits before it sends again.
        assert await call(caller, path.address, b"1") == b"1"


async def test_connection_that_was_cut_in_mid_flight_is_given_up_after_two_silent_calls(
    peer: Address, caller: GrpcTransport
) -> None:
    async with TcpPath.to(peer) as path:
        assert await call(caller, path.address, b"1") == b"1"
        path.cut = True
        for _ in range(MAX_SILENT_CALLS):
            with pytest.raises(DeadlineError):
                await call(caller, path.address, timeout_s=0.2)
        path.cut = False

        assert await call(caller, path.address, b"2") == b"2"
        assert path.connections == 2


async def test_peer_that_is_slow_once_keeps_its_connection(transport: MakeTransport, caller: GrpcTransport) -> None:
    go_on = asyncio.Event()

    async def hesitate(request: bytes) -> bytes:
        if request == b"slow":
            await go_on.wait()
        return request

    async with TcpPath.to(await transport().serve({Method.DELIVER: hesitate}, {})) as path:
        for _ in range(2 * MAX_SILENT_CALLS):
            assert await call(caller, path.address, b"1") == b"1"
            with pytest.raises(DeadlineError):
                await call(caller, path.address, b"slow", timeout_s=0.1)
        assert path.connections == 1
    go_on.set()


async def test_a_caller_that_does_not_open_its_bulk_connection_gets_an_error_of_this_project(
    peer: Address, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Any other error would make gRPC print a traceback if the caller has gone meanwhile."""
    monkeypatch.setattr(pooled_server, "HANDSHAKE_S", 0.1)
    async with grpc.aio.insecure_channel(peer) as channel:
        stream = channel.stream_stream(StreamMethod.EXCHANGE.value)(metadata=((BULK_KEY, "1"),))
        assert await within(stream.code()) is grpc.StatusCode.ABORTED
        assert "did not open the connection" in await stream.details()


@pytest.mark.parametrize(
    ("config", "kept"),
    [(LinkConfig(max_connections=4, handshake_s=600), 4), (LinkConfig(handshake_s=0.2), 0)],
    ids=["too many", "too slow"],
)
async def test_connections_without_a_handshake_are_limited(
    transport: MakeTransport, key: Credentials, config: LinkConfig, kept: int
) -> None:
    host, port = split_address(await transport(key, config=config).serve({}, {}))
    silent = [await asyncio.open_connection(host, port) for _ in range(12)]
    ends = asyncio.as_completed([read_some(reader) for reader, _ in silent], timeout=10 + PATIENCE_S)
    for _ in range(12 - kept):
        assert await next(ends) == b""
    for _, writer in silent:
        writer.close()
    await asyncio.gather(*ends)


@pytest.mark.slow
async def test_unused_connection_is_closed_and_the_next_call_opens_another(
    transport: MakeTransport, peer: Address
) -> None:
    def is_open() -> bool:
        port = f":{split_address(peer)[1]:04X}"
        tables = (Path("/proc/net", name) for name in ("tcp", "tcp6"))
        rows = [line.split() for table in tables if table.exists() for line in table.read_text().splitlines()]
        return any(row[2].endswith(port) and row[3] == "01" for row in rows)  # remote address, ESTABLISHED

    caller = transport(config=LinkConfig(idle_s=1.0))
    stream = await caller.open(peer, StreamMethod.EXCHANGE)
    await asyncio.sleep(2.5)  # a silent stream uses its connection
    await assert_echoes(stream, b"late")
    assert is_open()
    await assert_echoes(stream, end=True)
    del stream  # gRPC keeps the connection until the call is freed
    gc.collect()
    async with asyncio.timeout(PATIENCE_S):
        while is_open():
            await asyncio.sleep(0.1)
    assert await call(caller, peer, b"again") == b"again"


async def test_a_port_that_is_taken_is_told_from_a_host_that_is_not_here() -> None:
    with socket.create_server(("127.0.0.1", 0)) as holder:
        port = holder.getsockname()[1]
        with pytest.raises(BindError, match=f"127.0.0.1:{port}: another process listens there") as taken:
            await GrpcTransport(Address(f"127.0.0.1:{port}")).serve({}, {})
    assert "1000 above" in str(taken.value)
    with pytest.raises(BindError, match=r"203\.0\.113\.9:0.*no such address.*--listen"):
        await GrpcTransport(Address("203.0.113.9:0"), credentials=Credentials(insecure=True)).serve({}, {})
