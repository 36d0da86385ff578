"""Who is let in by a node that has a key or a certificate, and what the others are told."""

from __future__ import annotations

import asyncio
import datetime as dt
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
from adpsgd_node.net.transport import Method, Stream, StreamMethod, check_caller_name
from support.authority import Authority, key_file, keyed
from support.tcp_path import TcpPath, read_some
from support.transport_cluster import PATIENCE_S, MakeTransport, assert_echoes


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


async def serve(transport: GrpcTransport) -> Address:
    return await transport.serve({Method.JOIN: greet}, {StreamMethod.EXCHANGE: echo})


async def join(client: GrpcTransport, address: Address, name: bytes) -> bytes:
    return await client.call(address, Method.JOIN, name, timeout_s=PATIENCE_S)


async def refusal(transport: MakeTransport, caller: Credentials, answering: Credentials) -> str:
    server, client = transport(answering), transport(caller)
    address = await serve(server)
    with pytest.raises(HandshakeError) as refused:
        await join(client, address, b"a")
    return str(refused.value)


async def test_whoever_is_refused_hears_what_to_mend(transport: MakeTransport, tmp_path: Path, monkeypatch) -> None:
    ours, theirs = keyed(key_file(tmp_path)), keyed(key_file(tmp_path, "other.key"))
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path / "missing"))  # no file is needed for the private key
    assert "start this node with the run's --key-file" in await refusal(transport, Credentials(), ours)
    assert "the other node has another run's key" in await refusal(transport, theirs, ours)
    assert "the other node runs without a key, but this node has a key" in await refusal(transport, ours, Credentials())


async def test_clocks_that_are_too_far_apart_are_named(transport: MakeTransport, tmp_path: Path) -> None:
    path = key_file(tmp_path)
    keys, now = read_keys(path), dt.datetime.now(dt.UTC).timestamp()
    for shift, word in ((-2 * VALIDITY_S, "expired"), (2 * VALIDITY_S, "not yet valid")):
        shifted = Credentials(source=Fixed(issue(keys, now + shift)))
        assert word in await refusal(transport, keyed(path), shifted)


async def test_key_is_replaced_without_a_call_or_stream_lost(
    transport: MakeTransport, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(certificates_module, "POLL_INTERVAL_S", 0.0)
    first, second = key_file(tmp_path), tmp_path / "second.key"
    second.write_bytes(first.read_bytes())
    server, client = transport(keyed(first)), transport(keyed(second))
    address = await serve(server)
    stream = await client.open(address, StreamMethod.EXCHANGE)
    for _ in range(3):
        rotate(first)
        assert await join(client, address, b"a") == b"welcome"
        second.write_bytes(first.read_bytes())
        assert await join(client, address, b"a") == b"welcome"
        await assert_echoes(stream, b"a")
    await assert_echoes(stream, end=True)


async def test_recorded_connection_is_worth_nothing_a_second_time(transport: MakeTransport, tmp_path: Path) -> None:
    path = key_file(tmp_path)
    calls = []

    async def count(request: bytes) -> bytes:
        calls.append(request)
        return b""

    server, client = transport(keyed(path)), transport(keyed(path))
    address = await server.serve({Method.JOIN: count}, {})
    async with TcpPath.to(address) as way:
        await join(client, way.address, b"a")
        recorded = bytes(way.called)
    reader, writer = await asyncio.open_connection(*split_address(address))
    writer.write(recorded)
    async with asyncio.timeout(PATIENCE_S):
        while await read_some(reader):
            pass
    writer.close()
    await join(client, address, b"b")
    assert calls == [b"a", b"b"]


async def test_certificate_of_an_authority_proves_the_name(transport: MakeTransport, tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    server, client = transport(authority.credentials("a")), transport(authority.credentials("b"))
    address = await serve(server)
    assert await join(client, address, b"b") == b"welcome"
    with pytest.raises(RemoteError, match=r"node 'a' uses a certificate that is issued to 127\.0\.0\.1, b"):
        await join(client, address, b"a")
    stream = await client.open(address, StreamMethod.EXCHANGE)
    await assert_echoes(stream, b"b")
    client.expect(address, "a")
    assert await join(client, address, b"b") == b"welcome"
    client.expect(address, "c")
    with pytest.raises(HandshakeError, match="the certificate of the other node does not contain"):
        await join(client, address, b"b")


async def test_two_authorities_are_believed_while_one_follows_the_other(
    transport: MakeTransport, tmp_path: Path
) -> None:
    old, new = Authority(tmp_path / "old"), Authority(tmp_path / "new")
    both = tmp_path / "both.crt"
    both.write_bytes(old.ca.read_bytes() + new.ca.read_bytes())

    def credentials(authority: Authority, name: str) -> Credentials:
        return Credentials(source=AuthoritySource(*authority.sign(name, name), both, name))

    server, client = transport(credentials(old, "a")), transport(credentials(new, "b"))
    assert await join(client, await serve(server), b"b") == b"welcome"
