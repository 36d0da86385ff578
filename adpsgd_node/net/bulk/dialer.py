"""Open bulk connections to peers, and remember which peers cannot be reached that way."""

from __future__ import annotations

import asyncio
import logging
import socket
import time
from collections.abc import Sequence

from adpsgd_node.errors import AdpsgdError
from adpsgd_node.ids import Address
from adpsgd_node.net.bulk.connection_count import prefer_bbr
from adpsgd_node.net.bulk.listener import PREAMBLE
from adpsgd_node.net.bulk.message_socket import MessageSocket
from adpsgd_node.net.bulk.striped_socket import BulkConnection, join_connections
from adpsgd_node.net.transport import HANDSHAKE_S
from adpsgd_node.recent import RecentDict
from adpsgd_node.settings.address import split_address

_log = logging.getLogger(__name__)

AGAIN_AFTER_S = 600.0
"""Seconds until a peer that could not be reached, perhaps because of a proxy, is tried again. Until then gRPC carries
all streams to that peer."""
MAX_BARRED = 1024


class BulkDialer:
    """Opens the bulk connections of one node."""

    def __init__(self) -> None:
        self._barred: RecentDict[Address, tuple[float, str]] = RecentDict(MAX_BARRED)
        """For each peer that could not be reached: the monotonic time of the next attempt, and the error."""
        self._warned = False

    def recently_failed(self, peer: Address) -> bool:
        """Return whether connecting to this peer failed recently. The first time this is so, a warning says why."""
        until, error = self._barred.get(peer, (0.0, ""))
        if time.monotonic() >= until:
            return False
        if not self._warned:  # not logged when the connection failed, as the peer may just have ended
            self._warned = True
            _log.warning(
                "averaging the model with the node at %s takes longer than necessary, because only gRPC gets through "
                "to that address (%s). Let any proxy in between pass plain TCP; this node tries again every %d minutes",
                *(peer, error, AGAIN_AFTER_S // 60),
            )
        return True

    async def connect(self, peer: Address, tickets: Sequence[bytes], *, secret: bytes = b"") -> BulkConnection | None:
        """Open a bulk connection for each ticket. Returns None if one fails.

        peer: the address that gRPC has called. secret: seals the connections; empty: they are not encrypted.
        """
        dialed = [asyncio.ensure_future(self._dial(peer, ticket, secret)) for ticket in tickets]
        try:
            return await join_connections(dialed, HANDSHAKE_S)
        except (AdpsgdError, OSError, ValueError) as error:  # a timeout is an OSError, too
            if len(tickets) > 1:  # the caller tries one, which may work
                return None
            self._barred[peer] = time.monotonic() + AGAIN_AFTER_S, str(error) or "no answer"
            return None

    async def _dial(self, peer: Address, ticket: bytes, secret: bytes) -> MessageSocket:
        """Connect, and return when the peer has confirmed the ticket. Raises `OSError` or `AdpsgdError`."""
        plain = await asyncio.to_thread(_connect, peer)
        connection = MessageSocket(plain, f"bulk connection to {peer}")
        try:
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


def _connect(peer: Address) -> socket.socket:
    """Connect, and send the preamble. Blocks; raises `OSError`."""
    plain = socket.create_connection(split_address(peer), HANDSHAKE_S)
    try:
        plain.sendall(PREAMBLE)
    except OSError:
        plain.close()
        raise
    return plain
