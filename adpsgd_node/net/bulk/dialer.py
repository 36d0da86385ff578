"""Open bulk connections to peers, and remember which peers cannot be reached that way."""

from __future__ import annotations

import asyncio
import logging
import socket
import ssl
import time
from collections.abc import Sequence

from adpsgd_node.errors import AdpsgdError
from adpsgd_node.ids import Address
from adpsgd_node.net.bulk.connection_count import prefer_bbr
from adpsgd_node.net.bulk.context import client_context
from adpsgd_node.net.bulk.listener import PREAMBLE
from adpsgd_node.net.bulk.message_socket import MessageSocket
from adpsgd_node.net.bulk.striped_socket import BulkConnection, join_connections
from adpsgd_node.net.credentials import Credentials
from adpsgd_node.net.tls.certificates import Certificates
from adpsgd_node.net.transport import HANDSHAKE_S
from adpsgd_node.recent import RecentDict
from adpsgd_node.settings.address import split_address

_log = logging.getLogger(__name__)

SECOND_PORT_S = 3.0
"""Time for a connection to the second port of version 0.3.0 or earlier, in seconds. It is short, because firewalls
often drop such connections silently. The port of `--listen` has just answered a call, so it gets `HANDSHAKE_S`."""
AGAIN_AFTER_S = 600.0
"""Seconds until a port that could not be used, perhaps because of a firewall, is tried again. Until then gRPC carries
all streams to that peer."""
MAX_BARRED = 1024


class BulkDialer:
    """Opens the bulk connections of one node."""

    def __init__(self, credentials: Credentials) -> None:
        self._credentials = credentials
        self._context: tuple[Certificates, ssl.SSLContext] | None = None
        self._barred: RecentDict[Address, tuple[float, int, str]] = RecentDict(MAX_BARRED)
        """For each peer that could not be reached: the monotonic time of the next attempt, the port, and the error."""
        self._warned = False

    def recently_failed(self, peer: Address) -> bool:
        """Return whether connecting to this peer failed recently. The first time this is so, a warning says why."""
        until, port, error = self._barred.get(peer, (0.0, 0, ""))
        if time.monotonic() >= until:
            return False
        if not self._warned:  # not logged when the connection failed, as the peer may just have ended
            self._warned = True
            advice = (
                f"this node cannot connect to port {port} of that machine ({error}). Open that port in the firewall of "
                "that machine, or install a later version of adpsgd-node there, which needs no second port"
                if port
                else f"only gRPC gets through to that address ({error}). Let any proxy in between pass plain TCP"
            )
            _log.warning(
                "averaging the model with the node at %s takes longer than necessary, because %s; this node tries "
                "again every %d minutes",
                *(peer, advice, AGAIN_AFTER_S // 60),
            )
        return True

    async def connect(
        self, peer: Address, port: int, tickets: Sequence[bytes], name: str, *, secret: bytes = b""
    ) -> BulkConnection | None:
        """Open a bulk connection for each ticket. Returns None if one fails.

        peer: the address that gRPC has called. port: 0 for the port of that address, or the second port of an earlier
        version. name: the node that must answer, where certificates prove names. secret: seals the connections; empty:
        they use TLS if this node does.
        """
        dialed = [asyncio.ensure_future(self._dial(peer, port, ticket, name, secret)) for ticket in tickets]
        try:
            return await join_connections(dialed, _limit_s(port))
        except (AdpsgdError, OSError, ValueError) as error:  # a timeout is an OSError, too
            if len(tickets) > 1:  # the caller tries one, which may work
                return None
            self._barred[peer] = time.monotonic() + AGAIN_AFTER_S, port, str(error) or "no answer"
            return None

    async def _dial(self, peer: Address, port: int, ticket: bytes, name: str, secret: bytes) -> MessageSocket:
        """Connect, and return when the peer has confirmed the ticket. Raises `OSError` or `AdpsgdError`."""
        (host, called_port), certificates = split_address(peer), None if secret else self._credentials.current()
        plain = await asyncio.to_thread(_connect, host, port or called_port, b"" if port else PREAMBLE, _limit_s(port))
        if certificates is not None:
            context = self._context_of(certificates)
            plain.setblocking(False)
            expected = certificates.server_name or name or host
            plain = context.wrap_socket(plain, do_handshake_on_connect=False, server_hostname=expected)
        connection = MessageSocket(plain, f"bulk connection to {peer}")
        try:
            await connection.handshake()
            await connection.send(ticket)
            if secret:
                connection.seal(secret, ticket, is_caller=True)
            if await connection.receive(0) is None:  # an empty message would confirm the ticket
                raise ConnectionRefusedError
            prefer_bbr(plain)
        except BaseException:
            connection.cancel()
            raise
        return connection

    def _context_of(self, certificates: Certificates) -> ssl.SSLContext:
        """Return the TLS context for these certificates, made again only when they change."""
        if self._context is None or self._context[0] is not certificates:
            self._context = certificates, client_context(certificates)
        return self._context[1]


def _limit_s(port: int) -> float:
    """Return the time to connect to an offered port, and to get the ticket confirmed."""
    return SECOND_PORT_S if port else HANDSHAKE_S


def _connect(host: str, port: int, preamble: bytes, limit_s: float) -> socket.socket:
    """Connect, and send the preamble. Blocks; raises `OSError`."""
    plain = socket.create_connection((host, port), limit_s)
    try:
        plain.sendall(preamble)
    except OSError:
        plain.close()
        raise
    return plain
