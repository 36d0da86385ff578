"""Transports, listeners and sockets on loopback, closed after the test."""

from __future__ import annotations

import contextlib
import socket
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import pytest

from adpsgd_node.ids import Address
from adpsgd_node.net.bulk.listener import BulkListener
from adpsgd_node.net.bulk.message_socket import MessageSocket
from adpsgd_node.net.channel import LinkConfig
from adpsgd_node.net.credentials import Credentials
from adpsgd_node.net.grpc_transport import GrpcTransport
from adpsgd_node.net.shared_port import SharedPort
from support.authority import key_file, keyed
from support.transport_cluster import MakeTransport


@pytest.fixture
async def transport() -> AsyncIterator[MakeTransport]:
    made: list[GrpcTransport] = []

    def make(credentials: Credentials | None = None, listen: str = "127.0.0.1:0", **options: Any) -> GrpcTransport:
        made.append(GrpcTransport(Address(listen), credentials=credentials, **options))
        return made[-1]

    yield make
    for each in reversed(made):
        await each.close(grace_s=0.0)


@pytest.fixture
def key(tmp_path: Path) -> Credentials:
    return keyed(key_file(tmp_path))


@pytest.fixture
async def listen() -> AsyncIterator[Callable[..., tuple[BulkListener, Address]]]:
    """Give a function that opens a port, and returns the listener for its bulk connections and its address."""
    async with contextlib.AsyncExitStack() as stack:

        def start(*, must_seal: bool) -> tuple[BulkListener, Address]:
            listener = BulkListener(must_seal=must_seal)
            port = SharedPort(LinkConfig(), listener.adopt)
            stack.push_async_callback(listener.close)
            stack.push_async_callback(port.close)
            return listener, Address(f"127.0.0.1:{port.listen('127.0.0.1', 0)}")

        yield start


@pytest.fixture
async def ends() -> AsyncIterator[tuple[socket.socket, MessageSocket]]:
    """Give a plain socket, and the bulk connection at its other end."""
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as there:
        connection = MessageSocket(server.accept()[0], "test")
        yield there, connection
        connection.cancel()
