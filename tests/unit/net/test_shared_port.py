"""One port carries gRPC and bulk connections, and the checks of a caller see the connection that it has opened."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator, Callable

import grpc
import pytest

from adpsgd_node.ids import Address
from adpsgd_node.net import grpc_transport
from adpsgd_node.net.bulk.pool import BulkCallerStream
from adpsgd_node.net.channel import LinkConfig
from adpsgd_node.net.credentials import Credentials
from adpsgd_node.net.grpc_transport import GrpcTransport
from adpsgd_node.net.transport import Arrivals, Method, StreamMethod, caller_host, caller_port
from adpsgd_node.settings.address import split_address
from support.transport_cluster import echo, within

Make = Callable[..., GrpcTransport]


@pytest.fixture
async def make() -> AsyncIterator[Make]:
    made = []

    def transport(listen: str = "127.0.0.1:0", **options) -> GrpcTransport:
        made.append(GrpcTransport(Address(listen), **options))
        return made[-1]

    yield transport
    for each in made:
        await each.close(grace_s=0.0)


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


async def test_bulk_connections_go_to_the_address_that_was_dialed(make: Make) -> None:
    async with mapped(await make().serve({}, {StreamMethod.EXCHANGE: echo}), "127.0.0.1") as (outside, ports):
        stream = await within(make().open(outside, StreamMethod.EXCHANGE, bulk=True))
        assert isinstance(stream, BulkCallerStream)
        await stream.send(b"model")
        assert await within(stream.receive()) == b"model"
        assert len(ports) == 2, "gRPC's connection, and the bulk one"


async def test_a_caller_of_an_earlier_version_gets_the_second_port(make: Make, monkeypatch) -> None:
    monkeypatch.setattr(grpc_transport, "SAME_PORT_KEY", "unknown")
    async with mapped(await make().serve({}, {StreamMethod.EXCHANGE: echo}), "127.0.0.1") as (outside, ports):
        stream = await within(make().open(outside, StreamMethod.EXCHANGE, bulk=True))
        assert isinstance(stream, BulkCallerStream)
        assert len(ports) == 1


async def test_a_handler_sees_the_callers_own_address(make: Make) -> None:
    server = make()
    async with mapped(await server.serve({Method.JOIN: who}, {}), "127.0.0.9") as (outside, ports):
        assert await make().call(outside, Method.JOIN, b"", timeout_s=10) == f"127.0.0.9 {ports[0]}".encode()
    assert server.arrivals() == Arrivals(calls=1, knocks=0)


async def test_the_private_port_serves_nobody_who_calls_it_directly(make: Make) -> None:
    server = make()
    await server.serve({Method.JOIN: who}, {})
    async with grpc.aio.insecure_channel(f"127.0.0.1:{server._shared_port.private_port}") as channel:
        with pytest.raises(grpc.aio.AioRpcError) as refused:
            await channel.unary_unary(Method.JOIN.value)(b"", timeout=10)
    assert refused.value.code() is grpc.StatusCode.PERMISSION_DENIED


async def test_connections_beyond_the_limit_are_closed_and_silent_ones_after_the_handshake_time(make: Make) -> None:
    address = await make(config=LinkConfig(max_connections=2, handshake_s=1.0)).serve({Method.JOIN: who}, {})
    (first, _), (second, _), (third, _) = opened = [
        await asyncio.open_connection(*split_address(address)) for _ in range(3)
    ]
    assert await within(third.read()) == b""
    assert not first.at_eof()
    assert await within(first.read()) == await within(second.read()) == b""
    assert await make().call(address, Method.JOIN, b"", timeout_s=10)
    for _, writer in opened:
        writer.close()


@pytest.mark.parametrize("listen", ["0.0.0.0:0", "[::]:0", "localhost:0"])
async def test_a_node_listens_on_all_addresses_that_its_host_stands_for(make: Make, listen: str) -> None:
    address = await make(listen, credentials=Credentials(insecure=True)).serve({Method.JOIN: who}, {})
    answer = await make().call(Address(f"127.0.0.1:{split_address(address)[1]}"), Method.JOIN, b"", timeout_s=10)
    assert answer.startswith(b"127.0.0.1 ")


async def test_a_connection_without_a_byte_is_counted_as_a_knock(make: Make) -> None:
    server = make()
    socket.create_connection(split_address(await server.serve({}, {}))).close()
    async with asyncio.timeout(10):
        while server.arrivals() != Arrivals(calls=0, knocks=1):
            await asyncio.sleep(0.01)
