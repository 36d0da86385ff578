"""A node on loopback without a key talks to programs of its own user only. Root gives its sockets to other users."""

from __future__ import annotations

import os
import socket

import pytest

from adpsgd_node.errors import HandshakeError, RemoteError, StreamBrokenError
from adpsgd_node.ids import Address
from adpsgd_node.net.credentials import Credentials
from adpsgd_node.net.grpc_transport import GrpcTransport
from adpsgd_node.net.shared_port import may_call
from adpsgd_node.net.transport import Method, StreamMethod
from support.authority import key_file, keyed
from support.tcp_path import TcpPath
from support.transport_cluster import echo, within

OTHER = 65_123
HERE = Address("127.0.0.1:0")
as_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a socket to another user")


async def answer(request: bytes) -> bytes:
    return request


@pytest.fixture
async def transport():
    made = []

    def make(listen=HERE, credentials=None):
        made.append(GrpcTransport(listen, credentials=credentials))
        return made[-1]

    yield make
    for each in made:
        await each.close(grace_s=0.0)


@pytest.mark.parametrize("host", ["127.0.0.1", "127.0.0.2", "localhost"])
async def test_the_same_user_is_served(transport, host: str) -> None:
    peer = await transport(Address(f"{host}:0")).serve({Method.JOIN: answer}, {})
    assert await transport().call(peer, Method.JOIN, b"hello", timeout_s=30) == b"hello"


@as_root
async def test_another_user_gets_no_answer_and_no_stream(transport, caplog: pytest.LogCaptureFixture) -> None:
    peer, caller = await transport().serve({Method.JOIN: answer}, {StreamMethod.FETCH: echo}), transport()
    async with TcpPath.to(peer) as path:
        path.user = OTHER
        with pytest.raises(RemoteError, match=r"different users of this machine: .*--key-file, or with --insecure"):
            await caller.call(path.address, Method.JOIN, b"hello", timeout_s=30)
        for bulk in (False, True):
            stream = await within(caller.open(path.address, StreamMethod.FETCH, bulk=bulk))
            with pytest.raises(StreamBrokenError, match="different users"):
                await within(stream.receive())
    assert caplog.text.count("has refused a call") == 1


@as_root
@pytest.mark.parametrize("how", ["insecure", "key"])
async def test_an_option_lets_another_user_in(transport, tmp_path, how: str) -> None:
    credentials = keyed(key_file(tmp_path)) if how == "key" else Credentials(insecure=True)
    async with TcpPath.to(await transport(HERE, credentials).serve({Method.JOIN: answer}, {})) as path:
        path.user = OTHER
        assert await transport(HERE, credentials).call(path.address, Method.JOIN, b"hello", timeout_s=30) == b"hello"


@as_root
async def test_a_node_does_not_call_another_user_who_has_taken_a_peers_port(transport) -> None:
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
