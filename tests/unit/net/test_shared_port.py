"""One port carries gRPC and bulk connections, and the checks of a caller see the connection that it has opened."""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
from collections.abc import AsyncIterator

import grpc
import pytest

from adpsgd_node.errors import HandshakeError, RemoteError, StreamBrokenError
from adpsgd_node.ids import Address
from adpsgd_node.net.bulk.pool import BulkCallerStream
from adpsgd_node.net.channel import LinkConfig
from adpsgd_node.net.credentials import Credentials
from adpsgd_node.net.shared_port import may_call
from adpsgd_node.net.transport import Arrivals, Method, StreamMethod, caller_host, caller_port
from adpsgd_node.settings.address import split_address
from support.tcp_path import TcpPath
from support.transport_cluster import MakeTransport, answer, echo, within


async def who(_: bytes) -> bytes:
    return f"{caller_host()} {caller_port()}".encode()


@contextlib.asynccontextmanager
async def mapped(target: Address, source: str) -> AsyncIterator[tuple[Address, list[int]]]:
    """Forward another port to `target`, from the host `source`. Yields its address and its calling ports."""
    ports, pumps = [], []

    async def pump(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError):
            while data := await reader.read(1 << 16):
                writer.write(data)
                await writer.drain()

    async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        back, on = await asyncio.open_connection(*split_address(target), local_addr=(source, 0))
        ports.append(on.get_extra_info("sockname")[1])
        pumps.extend(map(asyncio.create_task, (pump(reader, on), pump(back, writer))))

    server = await asyncio.start_server(forward, "127.0.0.1", 0)
    yield Address(f"127.0.0.1:{server.sockets[0].getsockname()[1]}"), ports
    server.close()
    for task in pumps:
        task.cancel()
    await asyncio.gather(*pumps, return_exceptions=True)


async def test_bulk_connections_go_to_the_address_that_was_dialed(transport: MakeTransport) -> None:
    async with mapped(await transport().serve({}, {StreamMethod.EXCHANGE: echo}), "127.0.0.1") as (outside, ports):
        stream = await within(transport().open(outside, StreamMethod.EXCHANGE, bulk=True))
        assert isinstance(stream, BulkCallerStream)
        await stream.send(b"model")
        assert await within(stream.receive()) == b"model"
        assert len(ports) == 2, "gRPC's connection, and the bulk one"


async def test_a_handler_sees_the_callers_own_address(transport: MakeTransport) -> None:
    server = transport()
    async with mapped(await server.serve({Method.JOIN: who}, {}), "127.0.0.9") as (outside, ports):
        assert await transport().call(outside, Method.JOIN, b"", timeout_s=10) == f"127.0.0.9 {ports[0]}".encode()
    assert server.arrivals() == Arrivals(calls=1, knocks=0)


async def test_the_private_port_serves_nobody_who_calls_it_directly(transport: MakeTransport) -> None:
    server = transport()
    await server.serve({Method.JOIN: who}, {})
    async with grpc.aio.insecure_channel(f"127.0.0.1:{server._shared_port.private_port}") as channel:
        with pytest.raises(grpc.aio.AioRpcError) as refused:
            await channel.unary_unary(Method.JOIN.value)(b"", timeout=10)
    assert refused.value.code() is grpc.StatusCode.PERMISSION_DENIED


async def test_connections_beyond_the_limit_are_closed_and_silent_ones_after_the_handshake_time(
    transport: MakeTransport,
) -> None:
    address = await transport(config=LinkConfig(max_connections=2, handshake_s=1.0)).serve({Method.JOIN: who}, {})
    (first, _), (second, _), (third, _) = opened = [
        await asyncio.open_connection(*split_address(address)) for _ in range(3)
    ]
    assert await within(third.read()) == b""
    assert not first.at_eof()
    assert await within(first.read()) == await within(second.read()) == b""
    assert await transport().call(address, Method.JOIN, b"", timeout_s=10)
    for _, writer in opened:
        writer.close()


@pytest.mark.parametrize("listen", ["0.0.0.0:0", "[::]:0", "localhost:0"])
async def test_a_node_listens_on_all_addresses_that_its_host_stands_for(transport: MakeTransport, listen: str) -> None:
    address = await transport(Credentials(insecure=True), listen).serve({Method.JOIN: who}, {})
    answer = await transport().call(Address(f"127.0.0.1:{split_address(address)[1]}"), Method.JOIN, b"", timeout_s=10)
    assert answer.startswith(b"127.0.0.1 ")


async def test_a_connection_without_a_byte_is_counted_as_a_knock(transport: MakeTransport) -> None:
    server = transport()
    socket.create_connection(split_address(await server.serve({}, {}))).close()
    async with asyncio.timeout(10):
        while server.arrivals() != Arrivals(calls=0, knocks=1):
            await asyncio.sleep(0.01)


OTHER = 65_123
as_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a socket to another user")


@pytest.mark.parametrize("host", ["127.0.0.1", "127.0.0.2", "localhost"])
async def test_the_same_user_is_served(transport: MakeTransport, host: str) -> None:
    """A node on loopback without a key talks to programs of its own user only."""
    peer = await transport(listen=f"{host}:0").serve({Method.JOIN: answer}, {})
    assert await transport().call(peer, Method.JOIN, b"hello", timeout_s=30) == b"hello"


@as_root
async def test_another_user_gets_no_answer_and_no_stream(
    transport: MakeTransport, caplog: pytest.LogCaptureFixture
) -> None:
    peer, caller = await transport().serve({Method.JOIN: answer}, {StreamMethod.EXCHANGE: echo}), transport()
    async with TcpPath.to(peer) as path:
        path.user = OTHER
        with pytest.raises(RemoteError, match=r"different users of this machine: .*--key-file, or with --insecure"):
            await caller.call(path.address, Method.JOIN, b"hello", timeout_s=30)
        for bulk in (False, True):
            stream = await within(caller.open(path.address, StreamMethod.EXCHANGE, bulk=bulk))
            with pytest.raises(StreamBrokenError, match="different users"):
                await within(stream.receive())
    assert caplog.text.count("has refused a call") == 1


@as_root
@pytest.mark.parametrize("how", ["insecure", "key"])
async def test_an_option_lets_another_user_in(transport: MakeTransport, key: Credentials, how: str) -> None:
    credentials = key if how == "key" else Credentials(insecure=True)
    async with TcpPath.to(await transport(credentials).serve({Method.JOIN: answer}, {})) as path:
        path.user = OTHER
        assert await transport(credentials).call(path.address, Method.JOIN, b"hello", timeout_s=30) == b"hello"


@as_root
async def test_a_node_does_not_call_another_user_who_has_taken_a_peers_port(transport: MakeTransport) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        os.fchown(taken.fileno(), OTHER, -1)
        peer = Address(f"127.0.0.1:{taken.getsockname()[1]}")
        with pytest.raises(HandshakeError, match="different users"):
            await transport().call(peer, Method.JOIN, b"", timeout_s=30)
        with pytest.raises(HandshakeError, match="different users"):
            await transport().open(peer, StreamMethod.EXCHANGE)


def test_a_caller_that_has_closed_its_socket_does_not_pass_for_root() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        with socket.create_connection(server.getsockname()) as caller:
            ends = caller.getsockname(), server.getsockname()[1], "127.0.0.1"
            assert may_call(*ends) is True
        assert may_call(*ends) is None
