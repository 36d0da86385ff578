"""Implement a `Stream` over a pooled connection: its sockets carry the messages, its gRPC call reports errors."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable

import grpc

from adpsgd_node.errors import StreamBrokenError
from adpsgd_node.net.bulk.pool import PooledConnection
from adpsgd_node.net.bulk.striped_socket import BulkConnection
from adpsgd_node.net.rpc_error import broken_stream, status_of
from adpsgd_node.net.transport import Message, Stream
from adpsgd_node.wire.limits import MAX_MESSAGE_BYTES

VERDICT_S = 1.0
"""Time to wait for the gRPC status that says why a connection closed early, in seconds."""
LAST_DATA_S = 30.0
"""Time for the connections to take the last data of a stream whose handler has returned, in seconds. On a slow network,
this may be a whole message of 1 MiB."""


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
