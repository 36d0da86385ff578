"""Send and receive whole messages over several TCP connections, which together carry one stream.

The bytes that one connection would carry (`message_socket`) are cut into numbered segments. Each segment is one message
on whichever connection has room for it. Every connection ends with the stream.

    segment = number (8 bytes, little-endian) data

The receiver puts the segments in order again (`SegmentOrder`). The numbers of a stream begin at 0 and rise on each
connection. So the receiver may pause a connection that is far ahead of the next segment: that segment must come on
another connection, which is not ahead, and which is read until the segment arrives.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Coroutine, Sequence

import numpy as np

from adpsgd_node.core.joining.mismatch import too_long
from adpsgd_node.errors import StreamBrokenError
from adpsgd_node.net.bulk.connection_count import TcpInfo
from adpsgd_node.net.bulk.message_socket import HEADER_BYTES, MessageSocket
from adpsgd_node.net.transport import Message

_UNSENT_BYTES = 1 << 15
"""Most data that waits in the kernel until a connection can send it. More would be late if the connection slows down,
and hold up what the others bring."""

NUMBER_BYTES = 8
SEGMENT_BYTES = 1 << 15
"""Most data in one segment. Longer ones cost less processor time, but wait for longer on a slow connection."""
MAX_AHEAD = 512
"""How many segments a connection may be ahead. This and the number of connections limit the memory of one stream, to
17 MiB, as much as its longest message."""


class StripedSocket:
    """One end of several connections; used like one `MessageSocket`."""

    def __init__(self, connections: Sequence[MessageSocket]) -> None:
        """Take ownership of the connections. Both ends must have them in the same order."""
        self.name = connections[0].name
        self._connections = connections
        for each in connections:
            each.limit_unsent(_UNSENT_BYTES)
        self._why = ""
        """Why the stream broke."""
        self._tasks: set[asyncio.Task[None]] = set()
        self._changed = asyncio.Event()
        """Set whenever a segment was sent, received or taken, and when the stream ends or breaks."""
        self._reading = self._received_end = False
        self._reset()

    @property
    def broken(self) -> bool:
        """Whether any of the connections is closed."""
        return any(each.broken for each in self._connections)

    @property
    def stream_ended(self) -> bool:
        """Whether both sides have ended the stream cleanly, so that another one may begin."""
        return self._received_end and all(each.stream_ended for each in self._connections)

    @property
    def unusable(self) -> bool:
        """Whether the peer has closed an idle connection, or sent data that nobody expects there."""
        return any(each.unusable for each in self._connections)

    @property
    def is_last_stream(self) -> bool:
        """Whether `end_and_close` has closed the connections to further streams."""
        return any(each.is_last_stream for each in self._connections)

    def tcp_infos(self) -> list[TcpInfo]:
        """Return what the kernel has measured on each connection; empty if it does not measure that."""
        return [info for each in self._connections for info in each.tcp_infos()]

    def begin(self) -> None:
        """Begin another stream on these connections."""
        for each in self._connections:
            each.begin()
        self._reset()

    async def next_stream(self) -> bool:
        """Wait until the peer begins another stream. Returns False if the connections are closed instead."""
        self.begin()
        return await self._connections[0].next_stream()  # which carries the first segment

    async def send(self, message: Message) -> None:
        """Send one message; waits while no connection has room. Raises `StreamBrokenError`."""
        header, data = len(message).to_bytes(HEADER_BYTES, "little"), memoryview(message)
        try:
            await self._send_segment(header, data[: SEGMENT_BYTES - HEADER_BYTES])
            for start in range(SEGMENT_BYTES - HEADER_BYTES, len(data), SEGMENT_BYTES):
                await self._send_segment(data[start : start + SEGMENT_BYTES])
        except asyncio.CancelledError:
            self.cancel()  # part of the message may have been sent
            raise

    def send_now(self, message: Message, *, last: bool = False) -> bool:  # noqa: ARG002 - as of `MessageSocket`
        """Return False: sending may have to wait for a connection with room."""
        return False

    def end_now(self) -> bool:
        """End the stream like `end`, but without waiting. Returns whether the end was sent."""
        return self._all_sent and sum(each.end_now() for each in self._connections) == len(self._connections)

    def end_and_close(self) -> bool:
        """End the stream like `end_now`, and close the connections to further streams. Reading remains possible."""
        return self._all_sent and sum(each.end_and_close() for each in self._connections) == len(self._connections)

    async def end(self) -> None:
        """End the stream: no further message follows. May be repeated. Raises `StreamBrokenError`."""
        while not self._all_sent:
            await self._change()
        for each in self._connections:
            await each.end()

    async def receive(self, most_bytes: int) -> bytes | None:
        """Wait for the next message. Returns None once the peer has ended the stream.

        Raises `StreamBrokenError`, also for a message of more than `most_bytes`, before memory is allocated for it.
        """
        if self._received_end:
            return None
        self._check()
        if not self._reading:
            self._reading = True
            for index, each in enumerate(self._connections):
                self._start(self._read(index, each))
        try:
            await asyncio.sleep(0)  # lets other tasks send between received messages
            if not self._data and not await self._next_segment():
                self._received_end = True
                return None
            length = int.from_bytes(await self._take(HEADER_BYTES), "little")
            if length > most_bytes:
                raise self._failure(too_long(length, most_bytes))
            return await self._take(length)  # type: ignore[return-value]  # as `MessageSocket` does
        except asyncio.CancelledError:
            self.cancel()  # part of a message may be lost
            raise

    async def read_rest(self, most_bytes: int) -> None:
        """Read and discard messages until the peer ends its side of the stream. Raises `StreamBrokenError`."""
        while await self.receive(most_bytes) is not None:
            pass

    def cancel(self) -> None:
        """Close all connections now. Tasks that wait on them get `StreamBrokenError`. May be repeated."""
        for each in self._connections:
            each.cancel()
        self._changed.set()

    def _reset(self) -> None:
        """Forget the last stream."""
        self._free = deque(self._connections)
        """Connections that have sent their last segment, as far as the kernel had room for it."""
        self._sent_segments = 0
        self._order = SegmentOrder(len(self._connections))
        self._data = memoryview(b"")
        """Rest of the last segment that was taken."""
        self._reading = self._received_end = False

    @property
    def _all_sent(self) -> bool:
        return len(self._free) == len(self._connections)

    async def _send_segment(self, *data: Message) -> None:
        """Give the next segment to a connection that has room. Raises `StreamBrokenError`."""
        self._check()
        while not self._free:
            await self._change()
        segment = b"".join((self._sent_segments.to_bytes(NUMBER_BYTES, "little"), *data))
        self._sent_segments += 1
        self._start(self._write(self._free.popleft(), segment))

    async def _write(self, connection: MessageSocket, segment: bytes) -> None:
        """Send one segment on a connection."""
        await connection.send(segment)
        self._free.append(connection)

    async def _read(self, index: int, connection: MessageSocket) -> None:
        """Receive the segments of one connection until it ends."""
        order = self._order
        while (segment := await connection.receive(NUMBER_BYTES + SEGMENT_BYTES)) is not None:
            order.put(index, memoryview(segment))
            self._changed.set()
            while not order.may_read(index):
                await self._change()
        order.end(index)

    async def _take(self, count: int) -> memoryview:
        """Return the next `count` bytes of the stream. Raises `StreamBrokenError` if it ends before."""
        if count <= len(self._data):
            taken, self._data = self._data[:count], self._data[count:]
            return taken
        whole = missing = np.empty(count, np.uint8).data
        while missing:
            if not self._data and not await self._next_segment():
                raise self._failure("the peer ended the stream within a message")
            part = min(len(missing), len(self._data))
            missing[:part] = self._data[:part]
            missing, self._data = missing[part:], self._data[part:]
        return whole

    async def _next_segment(self) -> bool:
        """Wait for the next segment, and take its data. Returns False if the stream has ended instead."""
        while (data := self._order.take()) is None:
            try:
                if self._order.ended():
                    return False
            except StreamBrokenError as error:
                raise self._failure(str(error)) from error
            await self._change()
        self._data = data
        self._changed.set()
        return True

    async def _change(self) -> None:
        """Wait until `_changed` is set. Raises `StreamBrokenError` if a connection is closed."""
        self._check()
        self._changed.clear()
        await self._changed.wait()
        self._check()

    def _check(self) -> None:
        """Raise `StreamBrokenError` if a connection is closed."""
        if self.broken:
            raise self._failure("the connection is closed")

    def _start(self, work: Coroutine[None, None, None]) -> None:
        """Run a task that breaks the stream if it fails."""
        task = asyncio.create_task(self._guard(work), name=self.name)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _guard(self, work: Coroutine[None, None, None]) -> None:
        try:
            await work
        except StreamBrokenError as error:
            self._why = self._why or str(error)
            self.cancel()
        except BaseException:  # a bug, which asyncio logs, or the end of the program
            self.cancel()
            raise
        self._changed.set()

    def _failure(self, why: str) -> StreamBrokenError:
        """Close the connections, and return the error to raise."""
        self.cancel()
        return StreamBrokenError(self._why or f"the connection was interrupted ({self.name}: {why})")


BulkConnection = MessageSocket | StripedSocket
"""What carries a stream: one connection, or several."""


async def join_connections(coming: Sequence[asyncio.Future[MessageSocket]], limit_s: float) -> BulkConnection:
    """Wait for all connections of a pooled connection, and return them as one. If one does not come, closes the others.

    Raises `TimeoutError` after `limit_s` seconds, or the error of the first connection that has failed.
    """
    try:
        async with asyncio.timeout(limit_s):
            connections = [await each for each in coming]
    except BaseException:
        for each in coming:
            each.cancel()
            each.add_done_callback(_close)
        raise
    return connections[0] if len(connections) == 1 else StripedSocket(connections)


def _close(coming: asyncio.Future[MessageSocket]) -> None:
    if not coming.cancelled() and coming.exception() is None:
        coming.result().cancel()


class SegmentOrder:
    """The received segments of one stream that wait for earlier ones."""

    def __init__(self, connections: int) -> None:
        self.next = 0
        """Number of the segment that `take` returns next."""
        self._waiting: dict[int, memoryview] = {}
        self._last = dict.fromkeys(range(connections), -1)
        """Last number received on each connection that has not ended."""

    def put(self, connection: int, segment: memoryview) -> None:
        """Add a segment that has arrived on a connection. Raises `StreamBrokenError` if its number is wrong."""
        number = int.from_bytes(segment[:NUMBER_BYTES], "little")
        if len(segment) <= NUMBER_BYTES:
            raise StreamBrokenError(f"the peer sent a segment of {len(segment)} bytes, which has no data")
        if number <= self._last[connection] or number < self.next or number in self._waiting:
            raise StreamBrokenError(f"the peer sent segment {number} twice, or after a later one")
        self._last[connection] = number
        self._waiting[number] = segment[NUMBER_BYTES:]

    def end(self, connection: int) -> None:
        """Record that a connection brings no further segment."""
        del self._last[connection]

    def may_read(self, connection: int) -> bool:
        """Return whether to read on from a connection: not if it is too far ahead."""
        return self._last[connection] < self.next + MAX_AHEAD

    def take(self) -> memoryview | None:
        """Return the data of the next segment, or None if it has not arrived."""
        data = self._waiting.pop(self.next, None)
        if data is not None:
            self.next += 1
        return data

    def ended(self) -> bool:
        """Return whether all segments were taken and none will follow. Raises `StreamBrokenError` if one is missing."""
        if any(self.may_read(connection) for connection in self._last):
            return False
        if self._last or self._waiting:
            raise StreamBrokenError(f"the peer did not send segment {self.next}")
        return True
