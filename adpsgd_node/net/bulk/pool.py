"""Reuse bulk connections for one stream after another.

A pooled connection is a gRPC call and its bulk connections. All its streams have the same peer and method. It is closed
when the call or its HTTP/2 connection ends.

`BulkCallerStream` and `BulkAnswerStream` are the two ends of one such `Stream`: the bulk connections carry its
messages, and the gRPC call reports its errors.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
import weakref
from collections import OrderedDict
from collections.abc import Callable, Iterable

import grpc
import grpc.aio

from adpsgd_node.errors import StreamBrokenError
from adpsgd_node.ids import Address
from adpsgd_node.net.bulk.striped_socket import BulkConnection
from adpsgd_node.net.grpc_stream import broken_stream, status_of
from adpsgd_node.net.tls.certificates import Certificates
from adpsgd_node.net.transport import BUFFERED_BYTES, Message, Stream, StreamMethod, time_limit_s
from adpsgd_node.recent import RecentDict
from adpsgd_node.wire.limits import MAX_MESSAGE_BYTES

BULK_KEY = "adpsgd-bulk"
"""Metadata key with which a caller asks for a number of bulk connections, and the answer gives their tickets."""
SEAL_KEY = "adpsgd-bulk-seal"
"""Metadata key with which the two ends agree on the secret (`net.bulk.secret`) that seals the messages of the pooled
connection (`net.bulk.seal`). It is used over TLS only."""

PoolKey = tuple[Certificates | None, str, int, str]
"""What a pooled connection was opened with: the certificates, the name of the node that must answer (empty: any), and
the number of connections asked for. Only a stream that wants the same may use it."""

Metadata = Iterable[tuple[str, str | bytes]]

IDLE_S = 10.0
"""Seconds after which the caller closes an idle pooled connection, well before the peer does."""
AGE_S = 10.0
"""Seconds for which a pooled connection takes new streams. The peer closes one after 15 s, and a proxy in between may
pass that on too late for the next stream."""
MAX_IDLE = 16

VERDICT_S = 1.0
"""Time to wait for the gRPC status that says why a connection closed early, in seconds."""
LAST_DATA_S = time_limit_s(BUFFERED_BYTES)
"""Time for the connections to take the last data of a stream whose handler has returned, in seconds."""


def metadata_value(metadata: Metadata | None, wanted: str) -> str | None:
    """Return the value of a key, or None.

    Searches the pairs one by one, as some releases of gRPC cannot turn metadata into a dict.
    """
    return next((str(value) for key, value in metadata or () if key == wanted), None)


class PooledConnection:
    """The caller's end of a pooled connection."""

    def __init__(self, call: grpc.aio.StreamStreamCall, connection: BulkConnection, kind: PoolKey) -> None:
        self.call = call
        self.connection = connection
        self.kind = kind
        self._opened = time.monotonic()
        self._watch_task = asyncio.create_task(self._watch(), name="watch a pooled connection")

    @property
    def reusable(self) -> bool:
        """Whether the pooled connection can take another stream, as far as this side knows."""
        young = time.monotonic() - self._opened < AGE_S
        return young and not self.call.done() and not self.connection.unusable

    def cancel(self) -> None:
        """Break the pooled connection and the stream on it. May be repeated."""
        self.call.cancel()
        self.connection.cancel()

    async def _watch(self) -> None:
        """Break the connection if the call fails. After a clean end, messages may still be waiting to be read."""
        if await self.call.code() is not grpc.StatusCode.OK:
            self.connection.cancel()


class ConnectionPool:
    """The pooled connections that one node has opened, including idle ones that are kept for reuse."""

    def __init__(self) -> None:
        self._all: weakref.WeakSet[PooledConnection] = weakref.WeakSet()
        self._idle: OrderedDict[tuple[Address, StreamMethod], tuple[PooledConnection, float]] = OrderedDict()
        self._last_stream_at: RecentDict[tuple[Address, StreamMethod], float] = RecentDict(MAX_IDLE)
        self._timer: asyncio.TimerHandle | None = None

    def record_stream(self, peer: Address, method: StreamMethod) -> bool:
        """Record the opening of a stream. Returns whether such streams are frequent enough to pool a connection."""
        now, before = time.monotonic(), self._last_stream_at.get((peer, method), -math.inf)
        self._last_stream_at[peer, method] = now
        return now - before < IDLE_S

    def register(self, pooled: PooledConnection) -> None:
        """Register a new pooled connection, which already carries its first stream."""
        self._all.add(pooled)

    def take(self, peer: Address, method: StreamMethod, kind: PoolKey) -> PooledConnection | None:
        """Return an idle pooled connection to `peer` for another stream; None if there is no usable one."""
        pooled, since = self._idle.pop((peer, method), (None, 0.0))
        if pooled is None:
            return None
        if pooled.kind == kind and time.monotonic() - since < IDLE_S and pooled.reusable:
            pooled.connection.begin()
            return pooled
        pooled.cancel()
        return None

    def keep(self, peer: Address, method: StreamMethod, pooled: PooledConnection) -> None:
        """Keep a pooled connection for reuse after its stream has ended cleanly."""
        before, _ = self._idle.pop((peer, method), (None, 0.0))
        if before is not None:
            before.cancel()
        self._idle[peer, method] = pooled, time.monotonic()
        self._set_timer()
        if len(self._idle) > MAX_IDLE:
            self._idle.popitem(last=False)[1][0].cancel()

    def _set_timer(self) -> None:
        """Close connections after `IDLE_S` without a stream. A peer that is gone or cut off cannot close them."""
        if self._timer is None and self._idle:
            since = next(iter(self._idle.values()))[1]  # the first one is idle for longest
            left_s = max(0.0, since + IDLE_S - time.monotonic())
            self._timer = asyncio.get_running_loop().call_later(left_s, self._close_expired)

    def _close_expired(self) -> None:
        """Close the pooled connections that were idle for `IDLE_S`."""
        self._timer = None
        for key, (pooled, since) in list(self._idle.items()):
            if time.monotonic() - since >= IDLE_S:
                del self._idle[key]
                pooled.cancel()
        self._set_timer()

    def close(self) -> None:
        """Close the idle pooled connections."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        while self._idle:
            self._idle.popitem()[1][0].cancel()

    def break_off(self) -> None:
        """Break all connections, also those in use: some releases of gRPC do not end their calls with the channel."""
        for pooled in list(self._all):
            pooled.cancel()


class BulkCallerStream(Stream):
    """The end of a stream that this node opened."""

    def __init__(self, pooled: PooledConnection, name: str, on_ended: Callable[[], None]) -> None:
        """`on_ended` is called once both sides have ended the stream cleanly, so that another may follow it."""
        self._pooled = pooled
        self._connection = pooled.connection
        self._name = name
        self._on_ended = on_ended
        self._pooled_returned = False
        """Whether the stream has ended and its pooled connection may carry another one already."""

    async def send(self, message: Message) -> None:
        if self._pooled_returned:
            raise StreamBrokenError(f"{self._name}: the stream has ended")
        try:
            await self._connection.send(message)
        except StreamBrokenError as error:
            raise await self._error_of_call(error) from error

    def send_now(self, message: Message, *, last: bool = False) -> bool:
        if self._pooled_returned or not self._connection.send_now(message, last=last):
            return False
        if last:
            self._give_back()
        return True

    async def receive(self) -> bytes | None:
        if self._pooled_returned:
            return None
        try:
            message = await self._connection.receive(MAX_MESSAGE_BYTES)
        except StreamBrokenError as error:
            raise await self._error_of_call(error) from error
        if message is None:
            self._give_back()
        return message

    async def end(self) -> None:
        if self._pooled_returned:
            return
        with contextlib.suppress(StreamBrokenError):  # `receive` reports the reason
            await self._connection.end()
            self._give_back()

    def cancel(self) -> None:
        if not self._pooled_returned:
            self._pooled.cancel()

    def _give_back(self) -> None:
        """Release the pooled connection for other streams, if both sides have ended this one."""
        if self._connection.stream_ended and not self._pooled_returned:
            self._pooled_returned = True
            self._on_ended()

    async def _error_of_call(self, error: StreamBrokenError) -> StreamBrokenError:
        """Return the error that the gRPC call reports for a closed connection, or `error` if it reports none."""
        try:
            async with asyncio.timeout(VERDICT_S):
                status = await status_of(self._pooled.call)
        except TimeoutError:
            self.cancel()
            return error
        return error if status.code() is grpc.StatusCode.OK else broken_stream(self._name, status)


class BulkAnswerStream(Stream):
    """The end of a stream that a peer opened; used by one handler, in a task of its own."""

    def __init__(self, connection: BulkConnection, *, last: Callable[[], bool]) -> None:
        """`last` is called when the handler returns: whether the connection takes no further stream."""
        self.broken: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        """Done once the stream is broken from this end."""
        self._connection = connection
        self._last = last
        self._finished = False

    async def send(self, message: Message) -> None:
        await self._connection.send(message)

    def send_now(self, message: Message, *, last: bool = False) -> bool:
        assert not last, f"{self._connection.name}: only the caller ends a stream by itself"
        return self._connection.send_now(message)

    async def receive(self) -> bytes | None:
        return await self._connection.receive(MAX_MESSAGE_BYTES)

    async def end(self) -> None:
        raise AssertionError(f"{self._connection.name}: only the caller ends a stream by itself")

    def cancel(self) -> None:
        if not self._finished and not self.broken.done():
            self.broken.set_result(None)
            self._connection.cancel()

    async def finish(self) -> None:
        """End this side of the stream after its handler has returned."""
        try:
            if not (self._connection.end_and_close() if self._last() else self._connection.end_now()):
                async with asyncio.timeout(LAST_DATA_S):
                    await self._connection.end()
        except (TimeoutError, StreamBrokenError):
            self._connection.cancel()
        self._finished = True
