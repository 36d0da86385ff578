"""Who is let in by a node that has a key or a certificate, and what the others are told."""

from __future__ import annotations

import asyncio
import datetime as dt
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from adpsgd_node.errors import HandshakeError, RemoteError
from adpsgd_node.ids import Address
from adpsgd_node.net.credentials import Credentials, split_address
from adpsgd_node.net.grpc_transport import GrpcTransport
from adpsgd_node.net.tls import certificates as certificates_module
from adpsgd_node.net.tls.authority_source import AuthoritySource
from adpsgd_node.net.tls.certificates import Certificates, CertificateSource
from adpsgd_node.net.tls.run_key import VALIDITY_S, issue, read_keys, rotate
from adpsgd_node.net.transport import PROVEN_NAMES, Method, Stream, StreamMethod, check_caller_name
from support.authority import Authority, key_file, keyed
from support.tcp_path import TcpPath, read_some

PATIENCE_S = 20.0
LOOPBACK = Address("127.0.0.1:0")


class Fixed(CertificateSource):
    """Certificates of another time."""

    def __init__(self, made: Certificates) -> None:
        self._made = made
        super().__init__([])

    def _make(self) -> Certificates:
        return self._made


async def greet(request: bytes) -> bytes:
    check_caller_name(request.decode())
    return b"welcome"


async def echo(stream: Stream) -> None:
    while (message := await stream.receive()) is not None:
        check_caller_name(message.decode())
        await stream.send(message)


@asynccontextmanager
async def node(credentials: Credentials) -> AsyncIterator[GrpcTransport]:
    transport = GrpcTransport(LOOPBACK, credentials=credentials)
    try:
        yield transport
    finally:
        await transport.close(grace_s=0.0)


async def serve(transport: GrpcTransport) -> Address:
    return await transport.serve({Method.JOIN: greet}, {StreamMethod.EXCHANGE: echo})


async def refusal(caller: Credentials, answering: Credentials) -> str:
    async with node(answering) as server, node(caller) as client:
        address = await serve(server)
        with pytest.raises(HandshakeError) as refused:
            await client.call(address, Method.JOIN, b"a", timeout_s=PATIENCE_S)
    return str(refused.value)


async def test_nodes_with_the_same_key_talk(tmp_path: Path) -> None:
    path = key_file(tmp_path)
    async with node(keyed(path)) as server, node(keyed(path)) as client:
        address = await serve(server)
        assert await client.call(address, Method.JOIN, b"whoever", timeout_s=PATIENCE_S) == b"welcome"


async def test_whoever_is_refused_hears_what_to_mend(tmp_path: Path) -> None:
    ours, theirs = keyed(key_file(tmp_path)), keyed(key_file(tmp_path, "other.key"))
    assert "start this node with the run's --key-file" in await refusal(Credentials(), ours)
    assert "the other node has another run's key" in await refusal(theirs, ours)
    assert "the other node runs without a key, but this node has a key" in await refusal(ours, Credentials())


async def test_a_refusal_is_explained_without_a_file_for_the_private_key(tmp_path: Path, monkeypatch) -> None:
    ours, theirs = keyed(key_file(tmp_path)), keyed(key_file(tmp_path, "other.key"))
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path / "missing"))
    assert "the other node has another run's key" in await refusal(theirs, ours)


async def test_clocks_that_are_too_far_apart_are_named(tmp_path: Path) -> None:
    path = key_file(tmp_path)
    keys, now = read_keys(path), dt.datetime.now(dt.UTC).timestamp()
    for shift, word in ((-2 * VALIDITY_S, "expired"), (2 * VALIDITY_S, "not yet valid")):
        shifted = Credentials(source=Fixed(issue(keys, now + shift)))
        assert word in await refusal(keyed(path), shifted)


async def test_key_is_replaced_without_a_call_or_stream_lost(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(certificates_module, "POLL_INTERVAL_S", 0.0)
    first, second = key_file(tmp_path), tmp_path / "second.key"
    second.write_bytes(first.read_bytes())
    async with node(keyed(first)) as server, node(keyed(second)) as client:
        address = await serve(server)
        stream = await client.open(address, StreamMethod.EXCHANGE)
        for _ in range(3):
            rotate(first)
            assert await client.call(address, Method.JOIN, b"a", timeout_s=PATIENCE_S) == b"welcome"
            second.write_bytes(first.read_bytes())
            assert await client.call(address, Method.JOIN, b"a", timeout_s=PATIENCE_S) == b"welcome"
            await stream.send(b"a")
            assert await stream.receive() == b"a"
        await stream.end()
        assert await stream.receive() is None


async def test_recorded_connection_is_worth_nothing_a_second_time(tmp_path: Path) -> None:
    path = key_file(tmp_path)
    calls = []

    async def count(request: bytes) -> bytes:
        calls.append(request)
        return b""

    async with node(keyed(path)) as server, node(keyed(path)) as client:
        address = await server.serve({Method.JOIN: count}, {})
        async with TcpPath.to(address) as way:
            await client.call(way.address, Method.JOIN, b"a", timeout_s=PATIENCE_S)
            recorded = bytes(way.called)
        reader, writer = await asyncio.open_connection(*split_address(address))
        writer.write(recorded)
        async with asyncio.timeout(PATIENCE_S):
            while await read_some(reader):
                pass
        writer.close()
        await client.call(address, Method.JOIN, b"b", timeout_s=PATIENCE_S)
    assert calls == [b"a", b"b"]


async def test_certificate_of_an_authority_proves_the_name(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    async with node(authority.credentials("a")) as server, node(authority.credentials("b")) as client:
        address = await serve(server)
        assert await client.call(address, Method.JOIN, b"b", timeout_s=PATIENCE_S) == b"welcome"
        with pytest.raises(RemoteError, match=r"node 'a' uses a certificate that is issued to 127\.0\.0\.1, b"):
            await client.call(address, Method.JOIN, b"a", timeout_s=PATIENCE_S)
        stream = await client.open(address, StreamMethod.EXCHANGE)
        await stream.send(b"b")
        assert await stream.receive() == b"b"
        client.expect(address, "a")
        assert await client.call(address, Method.JOIN, b"b", timeout_s=PATIENCE_S) == b"welcome"
        client.expect(address, "c")
        with pytest.raises(HandshakeError, match="the certificate of the other node does not contain"):
            await client.call(address, Method.JOIN, b"b", timeout_s=PATIENCE_S)


async def test_two_authorities_are_believed_while_one_follows_the_other(tmp_path: Path) -> None:
    old, new = Authority(tmp_path / "old"), Authority(tmp_path / "new")
    both = tmp_path / "both.crt"
    both.write_bytes(old.ca.read_bytes() + new.ca.read_bytes())

    def credentials(authority: Authority, name: str) -> Credentials:
        return Credentials(source=AuthoritySource(*authority.sign(name, name), both, name))

    async with node(credentials(old, "a")) as server, node(credentials(new, "b")) as client:
        assert await client.call(await serve(server), Method.JOIN, b"b", timeout_s=PATIENCE_S) == b"welcome"


def test_names_are_not_asked_for_where_nothing_proves_them() -> None:
    assert PROVEN_NAMES.get() is None
    check_caller_name("anybody")
