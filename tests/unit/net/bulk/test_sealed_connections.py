"""Nodes with a key seal the messages of bulk connections."""

from __future__ import annotations

import asyncio
import logging
import secrets
import socket
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from adpsgd_node.errors import StreamBrokenError
from adpsgd_node.net import grpc_transport
from adpsgd_node.net.bulk import pooled_server, seal
from adpsgd_node.net.bulk.dialer import BulkDialer
from adpsgd_node.net.bulk.message_socket import MessageSocket
from adpsgd_node.net.bulk.pool import BULK_KEY, BulkCallerStream
from adpsgd_node.net.bulk.secret import issue_secret
from adpsgd_node.net.credentials import Credentials
from adpsgd_node.net.transport import StreamMethod
from support.transport_cluster import MakeTransport, assert_echoes, echo, within

TICKET, SALT = b"t" * 16, b"c" * 16
MESSAGE = bytes(range(256)) * 4096


async def exchange(transport: MakeTransport, credentials: Credentials) -> MessageSocket:
    """Exchange messages over three streams between two nodes, and return the caller's end of their connection."""
    peer, caller = await transport(credentials).serve({}, {StreamMethod.EXCHANGE: echo}), transport(credentials)
    used = set()
    for _ in range(3):
        stream = await within(caller.open(peer, StreamMethod.EXCHANGE, bulk=True))
        assert isinstance(stream, BulkCallerStream)
        used.add(stream._connection)
        await assert_echoes(stream, MESSAGE, b"", end=True)
    (connection,) = used
    assert isinstance(connection, MessageSocket)
    return connection


@pytest.mark.parametrize("threads", [None, ThreadPoolExecutor(2)], ids=["in the loop", "in threads"])
async def test_nodes_with_a_key_seal_messages(
    transport: MakeTransport, key: Credentials, monkeypatch: pytest.MonkeyPatch, threads: ThreadPoolExecutor | None
) -> None:
    monkeypatch.setattr(seal, "sealing_threads", lambda: threads)
    connection = await exchange(transport, key)
    assert connection.sealed


async def test_nodes_without_a_key_seal_nothing(transport: MakeTransport) -> None:
    connection = await exchange(transport, Credentials())
    assert not connection.sealed


@pytest.mark.parametrize("fault", ["no salt", "no secret", "short secret"])
async def test_without_a_secret_the_tls_of_grpc_carries_the_stream(
    transport: MakeTransport, key: Credentials, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    if fault == "no salt":
        monkeypatch.setattr(grpc_transport, "_question", lambda *_: ((BULK_KEY, "1"),))
    else:
        monkeypatch.setattr(pooled_server, "issue_secret", lambda _: (b"", "" if fault == "no secret" else "00"))
    peer, caller = await transport(key).serve({}, {StreamMethod.EXCHANGE: echo}), transport(key)
    stream = await within(caller.open(peer, StreamMethod.EXCHANGE, bulk=True))
    assert not isinstance(stream, BulkCallerStream)
    await assert_echoes(stream, MESSAGE, end=True)


async def test_secret_is_in_no_log(
    transport: MakeTransport, key: Credentials, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    issued = []

    def noted(asked: str) -> tuple[bytes, str]:
        both = issue_secret(asked)
        issued.append(both[0][:32])
        return both

    monkeypatch.setattr(pooled_server, "issue_secret", noted)
    caplog.set_level(logging.DEBUG)
    asyncio.get_running_loop().set_debug(True)
    await exchange(transport, key)
    (secret,) = issued
    assert secret.hex() not in caplog.text
    assert repr(secret)[2:-1] not in caplog.text


@pytest.mark.parametrize("guess", [b"", secrets.token_bytes(32)], ids=["none", "wrong"])
async def test_ticket_is_worthless_without_its_secret(listen, guess: bytes) -> None:
    listener, peer = listen(must_seal=True)
    ticket, coming = listener.issue_ticket(issue_secret(SALT.hex())[0])
    thief = await BulkDialer().connect(peer, [ticket], secret=guess)
    if thief is not None:
        for _ in range(2):
            await thief.send(bytes(100))
    connection = await within(coming)
    assert isinstance(connection, MessageSocket)
    with pytest.raises(StreamBrokenError):
        await within(connection.receive(100))


async def test_ticket_works_once(listen) -> None:
    listener, peer = listen(must_seal=True)
    secret = issue_secret(SALT.hex())[0]
    ticket, coming = listener.issue_ticket(secret)
    dialer = BulkDialer()
    connections = await asyncio.gather(*(dialer.connect(peer, [ticket], secret=secret) for _ in range(3)))
    assert sum(each is not None for each in connections) == 1
    await within(coming)


@pytest.fixture
def pair(ends: tuple[socket.socket, MessageSocket]) -> tuple[socket.socket, MessageSocket]:
    """Give a plain socket, and the sealed connection at its other end."""
    ends[1].seal(b"s" * 32, TICKET, is_caller=False)
    return ends


@pytest.mark.parametrize("sent", [b"\xff" * 4 + bytes(16), b"\x03\0\0\0abc" + bytes(16), bytes(20)])
async def test_forged_message_or_end_breaks_the_stream(pair: tuple[socket.socket, MessageSocket], sent: bytes) -> None:
    there, connection = pair
    there.sendall(sent)
    with pytest.raises(StreamBrokenError, match="changed on its way"):
        await within(connection.receive(100))
    assert connection.broken


async def test_connection_cut_before_the_end_is_no_end(pair: tuple[socket.socket, MessageSocket]) -> None:
    there, connection = pair
    there.sendall(b"\xff" * 4)  # the mark alone, without its tag
    there.shutdown(socket.SHUT_WR)
    with pytest.raises(StreamBrokenError, match="the peer closed the connection"):
        await within(connection.receive(100))


async def test_cancelled_send_breaks_a_connection_that_seals_in_threads(
    ends: tuple[socket.socket, MessageSocket], monkeypatch: pytest.MonkeyPatch
) -> None:
    busy, threads = threading.Event(), ThreadPoolExecutor(1)
    threads.submit(busy.wait)
    monkeypatch.setattr(seal, "sealing_threads", lambda: threads)
    _, connection = ends
    connection.seal(b"s" * 32, TICKET, is_caller=False)
    assert not connection.send_now(MESSAGE), "it would have to wait for a thread"
    sending = asyncio.create_task(connection.send(MESSAGE))
    await asyncio.sleep(0)
    sending.cancel()
    with pytest.raises(asyncio.CancelledError):
        await within(sending)
    busy.set()
    assert connection.broken, "the next message would not open"
