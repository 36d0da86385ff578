"""Transports, listeners and sockets on loopback, closed after the test."""

from __future__ import annotations

import socket
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import pytest

from adpsgd_node.ids import Address
from adpsgd_node.net.bulk.listener import BulkListener
from adpsgd_node.net.bulk.message_socket import MessageSocket
from adpsgd_node.net.credentials import Credentials
from adpsgd_node.net.grpc_transport import GrpcTransport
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
async def listen() -> AsyncIterator[Callable[[Credentials], BulkListener]]:
    made: list[BulkListener] = []

    def start(credentials: Credentials) -> BulkListener:
        made.append(BulkListener(credentials))
        made[-1].start(Address("127.0.0.1:0"), 0)
        return made[-1]

    yield start
    for each in made:
        await each.close()


@pytest.fixture
async def ends() -> AsyncIterator[tuple[socket.socket, MessageSocket]]:
    """Give a plain socket, and the bulk connection at its other end."""
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as there:
        connection = MessageSocket(server.accept()[0], "test")
        yield there, connection
        connection.cancel()
