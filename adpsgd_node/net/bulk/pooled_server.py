"""Offer pooled connections (`net.bulk.pool`) to callers, and wait for the streams that they begin on them."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence

import grpc.aio

from adpsgd_node.errors import StreamBrokenError
from adpsgd_node.net.bulk.connection_count import MAX_CONNECTIONS
from adpsgd_node.net.bulk.listener import BulkListener
from adpsgd_node.net.bulk.message_socket import MessageSocket
from adpsgd_node.net.bulk.pool import BULK_KEY, SEAL_KEY, BulkAnswerStream, metadata_value
from adpsgd_node.net.bulk.secret import issue_secret
from adpsgd_node.net.bulk.striped_socket import BulkConnection, join_connections
from adpsgd_node.net.transport import HANDSHAKE_S
from adpsgd_node.wire.limits import MAX_MESSAGE_BYTES

REST_S = 5.0
"""Time for a caller to end its side of a stream after the handler has ended, in seconds."""
IDLE_S = 15.0
"""Seconds after which an idle pooled connection is closed; its caller closes it earlier."""
AGE_S = 15.0
"""Age in seconds from which a pooled connection takes no further stream, so that its caller must authenticate again."""

Metadata = tuple[tuple[str, str], ...]


class PooledServer:
    """The answering end of all pooled connections of one server."""

    def __init__(self, listener: BulkListener | None) -> None:
        self._listener = listener
        self._idle: set[BulkConnection] = set()
        self._closed = False

    def offer(self, context: grpc.aio.ServicerContext) -> tuple[Metadata, list[asyncio.Future[MessageSocket]]]:
        """Return the metadata that offers a pooled connection, and the futures that will hold its connections.

        Both are empty unless the caller has asked for a pooled connection, and over TLS also for its secret.
        """
        question = context.invocation_metadata()
        count = _read_count(metadata_value(question, BULK_KEY))
        if not count or self._listener is None:
            return (), []
        secret = b""
        sealing: Metadata = ()
        if self._listener.must_seal:
            try:
                secret, answer = issue_secret(metadata_value(question, SEAL_KEY) or "")
            except ValueError:
                return (), []
            sealing = ((SEAL_KEY, answer),)
        issued = [self._listener.issue_ticket(secret) for _ in range(1 if self._listener.crowded else count)]
        tickets = " ".join(ticket.hex() for ticket, _ in issued)
        return ((BULK_KEY, tickets), *sealing), [future for _, future in issued]

    async def wait_for_connection(self, coming: Sequence[asyncio.Future[MessageSocket]]) -> BulkConnection:
        """Wait for the connections of an offered pooled connection. Raises `TimeoutError`."""
        return await join_connections(coming, HANDSHAKE_S)

    def stream(self, connection: BulkConnection, opened_at: float) -> BulkAnswerStream:
        """Return the answering end of the next stream on a pooled connection. opened_at: when that was opened."""
        return BulkAnswerStream(connection, last=lambda: self._closed or time.monotonic() > opened_at + AGE_S)

    async def another_stream(self, connection: BulkConnection) -> bool:
        """Wait until the caller begins another stream on the pooled connection. Returns False if there will be none.

        A pooled connection in use is closed only at the end of a stream. Otherwise its caller could begin another one
        too late to notice.
        """
        self._idle.add(connection)
        try:
            if not connection.stream_ended:
                async with asyncio.timeout(REST_S):
                    await connection.read_rest(MAX_MESSAGE_BYTES)
            if self._closed or connection.is_last_stream:
                return False
            async with asyncio.timeout(IDLE_S):
                return await connection.next_stream()
        except (StreamBrokenError, TimeoutError):
            return False
        finally:
            self._idle.discard(connection)

    def close(self) -> None:
        """Accept no further streams. Those that are open go on."""
        self._closed = True
        for connection in list(self._idle):
            connection.cancel()


def _read_count(asked: str | None) -> int:
    """Return how many connections a caller gets that asks with this text; 0 if it is no number."""
    return min(int(asked), MAX_CONNECTIONS) if asked and asked.isdecimal() and len(asked) < 4 else 0
