"""Accept bulk connections, and match each by its ticket to the gRPC call that asked for it."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import secrets
import socket
import ssl
from typing import Any

from adpsgd_node.errors import AdpsgdError, StreamBrokenError
from adpsgd_node.ids import Address
from adpsgd_node.net.acceptor import Acceptor
from adpsgd_node.net.bulk.connection_count import prefer_bbr
from adpsgd_node.net.bulk.context import server_context
from adpsgd_node.net.bulk.message_socket import MessageSocket
from adpsgd_node.net.credentials import Credentials
from adpsgd_node.net.tls.certificates import Certificates
from adpsgd_node.net.transport import HANDSHAKE_S
from adpsgd_node.settings.address import split_address

_log = logging.getLogger(__name__)

PREAMBLE = b"\xad"
"""First byte of a bulk connection to the port of `--listen`. One of gRPC begins with `P`, or with TLS."""
TICKET_BYTES = 16
MAX_CONNECTIONS = 256
"""Most bulk connections of all peers together. Further ones are closed at once; gRPC then carries their streams."""
_TLS_HANDSHAKE = b"\x16"
"""First byte of a connection that begins with TLS (RFC 8446, section 5.1). Otherwise it is the ticket's length."""


class BulkListener:
    """Takes the bulk connections of one node."""

    def __init__(self, credentials: Credentials) -> None:
        self.port = 0
        """The second port, for callers of version 0.3.0 or earlier; 0: there is none."""
        self._credentials = credentials
        self._context: tuple[Certificates, ssl.SSLContext] | None = None
        self._acceptor = Acceptor(self._serve, MAX_CONNECTIONS)
        self._issued: dict[bytes, tuple[asyncio.Future[MessageSocket], bytes]] = {}
        """For each ticket: the future that waits for its connection, and the secret that seals it."""
        self._warned = False

    @property
    def crowded(self) -> bool:
        """Whether so many connections are open that each further stream should have one only."""
        return len(self._acceptor) >= MAX_CONNECTIONS // 2

    def start(self, listen: Address, port: int) -> None:
        """Open the second port on the host of `listen`: `port` or, if that is taken, any free one."""
        for wanted in (port, 0):
            with contextlib.suppress(OSError):  # without it, gRPC carries the streams of earlier versions
                self.port = self._acceptor.listen(split_address(listen)[0], wanted)
                return

    def adopt(self, accepted: socket.socket, host: str) -> None:
        """Serve a bulk connection that has come to the port of `--listen`. The caller has read its `PREAMBLE`."""
        self._acceptor.adopt(accepted, (host,))

    @property
    def may_seal(self) -> bool:
        """Whether connections can be sealed: only TLS may carry their secret to the caller."""
        return self._credentials.secure

    def issue_ticket(self, secret: bytes = b"") -> tuple[bytes, asyncio.Future[MessageSocket]]:
        """Return a new ticket, and the future that will hold its connection. Cancel the future to revoke the ticket.

        secret: seals the connection; empty: it uses TLS if this node does.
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
                    await connection.next_stream()
                    if accepted.recv(1, socket.MSG_PEEK) == _TLS_HANDSHAKE:
                        accepted = self._wrap(accepted)
                        connection = MessageSocket(accepted, connection.name)
                        await connection.handshake()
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
        if self._credentials.secure and not (secret or connection.uses_tls):
            raise StreamBrokenError(f"{connection.name}: it is not encrypted")
        del self._issued[ticket]  # works once, as two connections with the same keys would repeat their nonces
        if secret:
            connection.seal(secret, ticket, is_caller=False)
        return future

    def _wrap(self, accepted: socket.socket) -> ssl.SSLSocket:
        """Return the connection with TLS and the present certificates. Raises `OSError`."""
        certificates = self._credentials.current()
        if certificates is None:
            raise ConnectionRefusedError
        if self._context is None or self._context[0] is not certificates:
            try:
                self._context = certificates, server_context(certificates)
            except OSError as error:  # no /proc, or no file descriptor left
                self._warn(error)
                raise
        return self._context[1].wrap_socket(accepted, server_side=True, do_handshake_on_connect=False)

    def _warn(self, error: OSError) -> None:
        """Log once why gRPC carries all streams."""
        if not self._warned:
            self._warned = True
            _log.warning(
                "averaging the model with other nodes takes longer than necessary, because this node cannot use its "
                "certificate outside gRPC (%s). Training goes on; to make averaging faster, correct this error, and "
                "start this node again",
                error,
            )
