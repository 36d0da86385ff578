"""Accept bulk connections, and match each by its ticket to the gRPC call that asked for it."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import socket
from typing import Any

from adpsgd_node.errors import AdpsgdError, StreamBrokenError
from adpsgd_node.net.acceptor import Acceptor
from adpsgd_node.net.bulk.connection_count import prefer_bbr
from adpsgd_node.net.bulk.message_socket import MessageSocket
from adpsgd_node.net.transport import HANDSHAKE_S

PREAMBLE = b"\xad"
"""First byte of a bulk connection to the port of `--listen`. One of gRPC begins with `P`, or with TLS."""
TICKET_BYTES = 16
MAX_CONNECTIONS = 256
"""Most bulk connections of all peers together. Further ones are closed at once; gRPC then carries their streams."""


class BulkListener:
    """Takes the bulk connections of one node."""

    def __init__(self, *, must_seal: bool) -> None:
        self.must_seal = must_seal
        """Whether the node uses TLS. Then every connection is sealed, with a secret that its gRPC call has carried."""
        self._acceptor = Acceptor(self._serve, MAX_CONNECTIONS)
        self._issued: dict[bytes, tuple[asyncio.Future[MessageSocket], bytes]] = {}
        """For each ticket: the future that waits for its connection, and the secret that seals it."""

    @property
    def crowded(self) -> bool:
        """Whether so many connections are open that each further stream should have one only."""
        return len(self._acceptor) >= MAX_CONNECTIONS // 2

    def adopt(self, accepted: socket.socket, host: str) -> None:
        """Serve a bulk connection that has come to the port of `--listen`. The caller has read its `PREAMBLE`."""
        self._acceptor.adopt(accepted, (host,))

    def issue_ticket(self, secret: bytes = b"") -> tuple[bytes, asyncio.Future[MessageSocket]]:
        """Return a new ticket, and the future that will hold its connection. Cancel the future to revoke the ticket.

        secret: seals the connection; empty: it is not encrypted.
        """
        ticket = secrets.token_bytes(TICKET_BYTES)
        future: asyncio.Future[MessageSocket] = asyncio.get_running_loop().create_future()
        self._issued[ticket] = future, secret
        future.add_done_callback(lambda _: self._issued.pop(ticket, None))
        return ticket, future

    async def close(self) -> None:
        """Accept nothing more, and close what is open."""
        await self._acceptor.close()

    async def _serve(self, accepted: socket.socket, address: tuple[Any, ...]) -> None:
        """Pass a connection with a valid ticket to the gRPC call that waits for it. Any error closes the connection."""
        connection: MessageSocket | None = None
        with contextlib.suppress(AdpsgdError, OSError, TimeoutError):  # the gRPC call reports the error
            try:
                connection = MessageSocket(accepted, f"bulk connection from {address[0]}")
                async with asyncio.timeout(HANDSHAKE_S):
                    future = await self._match_ticket(connection)
                    await connection.send(b"")  # confirms the ticket
                prefer_bbr(accepted)
                future.set_result(connection)
                await connection.closed.wait()
            finally:
                (connection.cancel if connection is not None else accepted.close)()

    async def _match_ticket(self, connection: MessageSocket) -> asyncio.Future[MessageSocket]:
        """Receive a ticket, and seal the connection if it was issued for that. Returns the future that waits for it.

        Raises `StreamBrokenError` if the ticket is unknown, or if it would leave a connection of this run unprotected.
        """
        ticket = bytes(await connection.receive(TICKET_BYTES) or b"")
        future, secret = self._issued.get(ticket, (None, b""))
        if future is None or future.done():
            raise StreamBrokenError(f"{connection.name}: its ticket is unknown or has expired")
        if self.must_seal and not secret:
            raise StreamBrokenError(f"{connection.name}: it is not encrypted")
        del self._issued[ticket]  # works once, as two connections with the same keys would repeat their nonces
        if secret:
            connection.seal(secret, ticket, is_caller=False)
        return future
