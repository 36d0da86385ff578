"""What keeps a node from listening is named; a second port that is taken keeps it from nothing."""

from __future__ import annotations

import socket

import pytest

from adpsgd_node.errors import BindError
from adpsgd_node.ids import Address
from adpsgd_node.net.credentials import Credentials
from adpsgd_node.net.grpc_transport import BULK_PORT_OFFSET, GrpcTransport
from adpsgd_node.net.transport import StreamMethod
from support.transport_cluster import echo


async def test_a_port_that_is_taken_is_told_from_a_host_that_is_not_here() -> None:
    with socket.create_server(("127.0.0.1", 0)) as holder:
        port = holder.getsockname()[1]
        with pytest.raises(BindError, match=f"127.0.0.1:{port}: another process listens there") as taken:
            await GrpcTransport(Address(f"127.0.0.1:{port}")).serve({}, {})
    assert "each node also uses the port that is 1000 above its own" in str(taken.value)
    with pytest.raises(BindError, match="this machine has no such address"):
        await GrpcTransport(Address("203.0.113.9:0"), credentials=Credentials(insecure=True)).serve({}, {})


async def test_a_node_whose_second_port_is_taken_offers_earlier_versions_another() -> None:
    with socket.create_server(("127.0.0.1", 0)) as beside:
        taken = beside.getsockname()[1]
        transport = GrpcTransport(Address(f"127.0.0.1:{taken - BULK_PORT_OFFSET}"))
        await transport.serve({}, {StreamMethod.EXCHANGE: echo})
        await transport.close(grace_s=0.0)
    assert transport._listener.port not in (0, taken)
