"""Send and receive whole messages over one TCP connection, copying each once in either direction.

    stream  = message* end
    message = length (4 bytes, little-endian, below 2^32 - 1) data
    end     = ff ff ff ff

Sealed messages (`seal`) are encrypted one by one, and their lengths stay readable; a tag follows each, and the end.
One connection carries one stream after another.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import socket
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, TypeVar, cast

import numpy as np

from adpsgd_node.core.joining.mismatch import too_long
from adpsgd_node.errors import StreamBrokenError
from adpsgd_node.net.bulk.connection_count import TcpInfo, read_tcp_info
from adpsgd_node.net.transport import Message
from adpsgd_node.system import linux

if TYPE_CHECKING:
    from adpsgd_node.net.bulk.seal import Seal

R = TypeVar("R")

HEADER_BYTES = 4
_END = b"\xff" * HEADER_BYTES
_CLOSED = "the peer closed the connection"
_WAKE_BYTES = 1 << 19
"""A reader that waits for more bytes than this is woken once so many have arrived, not for every packet."""
_IN_A_ROW_BYTES = 1 << 16
"""Bytes received in a row after which other tasks get a turn, even if more data is available."""
_MESSAGE_COST_BYTES = 1 << 12
"""Fixed cost of receiving a message, counted as this many bytes."""
_THREADED_BYTES = 1 << 18
"""Least size of a message for a thread: with smaller ones, the switch costs more than it saves."""


class MessageSocket:
    """One end of a connection for messages; at most one task sends and one receives."""

    def __init__(self, connection: socket.socket, name: str) -> None:
        """Take ownership of a connected socket."""
        connection.setblocking(False)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.broken = False
        self.closed = asyncio.Event()
        """Set as soon as `broken` is true."""
        self.name = name
        self._connection = connection
        self._fd = connection.fileno()
        """Passed to the event loop instead of the socket: for a socket it does not know yet, the loop would format a
        costly error text."""
        self._sealing: Seal | None = None
        """Seals what is sent; None: messages are not sealed."""
        self._opening: Seal | None = None
        """Opens what is received."""
        self._threads: ThreadPoolExecutor | None = None
        """Seal and open large messages; None: the event loop does."""
        self._tag_bytes = 0
        """Bytes that follow the data of each received message, and the end."""
        self._loop = asyncio.get_running_loop()
        self._waiting: set[asyncio.Future[None]] = set()
        self._sent_end = self._received_end = False
        self._is_last_stream = False
        """Whether this side has closed the connection to further streams."""
        self._bytes_in_a_row = 0
        self._least_bytes = 1
        """Number of bytes that wake a reader, as currently set on the socket (SO_RCVLOWAT)."""
        self._unsent = memoryview(b"")
        """Rest of the data that the event loop sends in the background."""
        self._header = bytearray(HEADER_BYTES)
        self._message: memoryview | None = None
        """Buffer of the message being received, once its length is known."""
        self._missing = memoryview(self._header)
        """The part of the header or message that has not arrived yet."""
        self._most_bytes = 0
        """Longest message that the present `receive` accepts."""
        self._receiver: asyncio.Future[None] | None = None
        self._watched = False
        """Whether the event loop calls `_on_readable` when data arrives."""

    @property
    def stream_ended(self) -> bool:
        """Whether both sides have ended the stream cleanly, so that another one may begin."""
        return not self.broken and self._sent_end and self._received_end and not self._unsent

    @property
    def unusable(self) -> bool:
        """Whether the peer has closed an idle connection, or sent data that nobody expects there."""
        return self._peek() is not None

    @property
    def is_last_stream(self) -> bool:
        """Whether `end_and_close` has closed this connection to further streams."""
        return self._is_last_stream

    @property
    def sealed(self) -> bool:
        """Whether messages are sealed."""
        return self._sealing is not None

    def tcp_infos(self) -> list[TcpInfo]:
        """Return what the kernel has measured on this connection; empty if it does not measure that."""
        info = read_tcp_info(self._connection)
        return [] if info is None else [info]

    def limit_unsent(self, most_bytes: int) -> None:
        """Accept messages only while less than this waits in the kernel to be sent for the first time."""
        with contextlib.suppress(OSError):  # a sandbox may lack the option; the send buffer is then the limit
            self._connection.setsockopt(socket.IPPROTO_TCP, linux.TCP_NOTSENT_LOWAT, most_bytes)

    def begin(self) -> None:
        """Begin another stream on this connection."""
        self._sent_end = self._received_end = False

    async def read_rest(self, most_bytes: int) -> None:
        """Read and discard messages until the peer ends its side of the stream. Raises `StreamBrokenError`."""
        while await self.receive(most_bytes) is not None:
            pass

    async def next_stream(self) -> bool:
        """Wait until the peer begins another stream. Returns False if the connection is closed instead."""
        self.begin()
        await self._wait_until_ready(writes=False)
        return not self.broken and self._peek() != b""

    def seal(self, secret: bytes, ticket: bytes, *, is_caller: bool) -> None:
        """Seal all further messages in both directions. The peer must do the same after the same message."""
        from adpsgd_node.net.bulk import seal  # takes 30 ms, and only nodes with a key need it

        self._tag_bytes, self._threads = seal.TAG_BYTES, seal.sealing_threads()
        self._sealing = seal.Seal(secret, ticket, from_caller=is_caller)
        self._opening = seal.Seal(secret, ticket, from_caller=not is_caller)

    async def send(self, message: Message) -> None:
        """Send one message; waits while the peer does not read. Raises `StreamBrokenError`."""
        header, message = await self._in_thread(len(message), self._encode, message)
        if self._unsent:
            await self._send(memoryview(header))
            await self._send(memoryview(message))
            return
        try:
            sent = self._connection.sendmsg((header, message))
        except BlockingIOError:
            sent = 0
        except OSError as error:
            raise self._failure(str(error)) from error
        if sent < HEADER_BYTES + len(message):
            await self._send(memoryview(header)[sent:])
            await self._send(memoryview(message)[max(0, sent - HEADER_BYTES) :])

    def send_now(self, message: Message, *, last: bool = False) -> bool:
        """Send one message if the socket accepts part of it at once; the rest is sent in the background.

        last: also end the stream. Returns False if nothing was sent: then `send` would wait, or raise.
        """
        if not self._send_in_background(message, *((None,) if last else ())):
            return False
        self._sent_end = last
        return True

    def end_now(self) -> bool:
        """End the stream like `end`, but without waiting. Returns whether the end was sent."""
        if not self._sent_end:
            self._sent_end = self._send_in_background(None)
        return self._sent_end

    def end_and_close(self) -> bool:
        """End the stream like `end_now`, and close the connection to further streams. Reading remains possible.

        Both travel in one packet: once the peer has seen the stream end, it finds the connection `unusable`.
        """
        if self._sent_end or self.broken:
            return self.end_now()
        self._connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, 1)
        self._is_last_stream = self.end_now() and not self._unsent
        if self._is_last_stream:
            with contextlib.suppress(OSError):  # the peer is gone already
                self._connection.shutdown(socket.SHUT_WR)
        else:
            self._connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, 0)
        return self._sent_end

    async def end(self) -> None:
        """End the stream: no further message follows. May be repeated. Raises `StreamBrokenError`."""
        if not self._sent_end:
            await self._send(memoryview(b"".join(self._encode(None))))
            self._sent_end = True

    async def receive(self, most_bytes: int) -> bytes | None:
        """Wait for the next message. Returns None once the peer has ended the stream.

        Raises `StreamBrokenError`, also for a message of more than `most_bytes`, before memory is allocated for it.
        """
        if self._received_end:
            return None
        if self._bytes_in_a_row > _IN_A_ROW_BYTES:
            self._bytes_in_a_row = 0
            try:
                await asyncio.sleep(0)  # lets other tasks send between received messages
            except asyncio.CancelledError:
                self.cancel()
                raise
        if self.broken:
            raise self._failure("the connection is closed")
        self._most_bytes = most_bytes
        try:
            if not self._read_available():
                await self._wait_for_message()
        except OSError as error:
            raise self._failure("the connection is closed" if self.broken else str(error)) from error
        message, self._message, self._missing = self._message, None, memoryview(self._header)
        if self._opening is not None:
            data = message or b""
            try:
                message = await self._in_thread(len(data), self._opening.open, bytes(self._header), data)
            except StreamBrokenError as error:
                raise self._failure(str(error)) from None
        if message is None or self._header == _END:
            self._received_end = True
            return None
        self._bytes_in_a_row += len(message) + _MESSAGE_COST_BYTES
        return cast("bytes", message)  # a memoryview, which its readers use like bytes

    def cancel(self) -> None:
        """Close the connection now. Tasks that wait on it get `StreamBrokenError`. May be repeated."""
        if self.broken:
            return
        self.broken = True
        self._loop.remove_reader(self._fd)
        self._loop.remove_writer(self._fd)
        self._connection.close()
        self.closed.set()
        if self._receiver is not None and not self._receiver.done():
            self._receiver.set_exception(ConnectionAbortedError)
        for waiting in self._waiting:
            _wake(waiting)

    async def _in_thread(self, size_bytes: int, work: Callable[..., R], *arguments: object) -> R:
        """Call `work` in a thread if it seals or opens a large message and there are threads for that."""
        if self._threads is None or size_bytes < _THREADED_BYTES:
            return work(*arguments)
        try:
            return await self._loop.run_in_executor(self._threads, work, *arguments)
        except asyncio.CancelledError:
            self.cancel()  # the message is lost, and the next one would not open
            raise

    def _encode(self, message: Message | None) -> tuple[bytes, Message]:
        """Return the header and the data to send for a message, or for the end of the stream (None)."""
        header = _END if message is None else len(message).to_bytes(HEADER_BYTES, "little")
        data = b"" if message is None else message
        return header, data if self._sealing is None else self._sealing.seal(header, data)

    async def _send(self, left: memoryview) -> None:
        """Send what is still unsent from before, then all of `left`."""
        if self._unsent:
            before, self._unsent = self._unsent, memoryview(b"")
            await self._send(before)
        while left:
            if self.broken:
                raise self._failure("the connection is closed")
            try:
                left = left[self._connection.send(left) :]
            except BlockingIOError:
                await self._wait_until_ready(writes=True)
            except OSError as error:
                raise self._failure(str(error)) from error

    def _send_in_background(self, *messages: Message | None) -> bool:
        """Send what the socket accepts at once, and the rest in the background. Returns False if it accepts nothing.

        None among the messages ends the stream.
        """
        most_bytes = _THREADED_BYTES if self._threads else math.inf
        if self._unsent or self.broken or len(messages[0] or b"") > most_bytes:
            return False
        parts = [part for message in messages for part in self._encode(message)]
        whole_bytes = sum(map(len, parts))
        try:
            sent = self._connection.sendmsg(parts)
        except BlockingIOError:
            if self._sealing is None:
                return False
            sent = 0  # the message has used up its nonce, so it must be sent before anything else
        except OSError:
            return False
        if sent < whole_bytes:
            self._unsent = memoryview(b"".join(parts))[sent:]
            self._loop.add_writer(self._fd, self._send_rest)
        return True

    def _send_rest(self) -> None:
        """Send more of `_unsent`. The event loop calls this when the socket is writable."""
        try:
            self._unsent = self._unsent[self._connection.send(self._unsent) :]
        except BlockingIOError:
            return
        except OSError:
            self.cancel()
            return
        if not self._unsent:
            self._loop.remove_writer(self._fd)

    def _read_available(self) -> bool:
        """Read the available data. Returns whether a message, or the end of the stream, is complete.

        Raises `OSError` if the connection is closed, or if the message is too long.
        """
        while True:
            while self._missing:
                try:
                    count = self._connection.recv_into(self._missing)
                except BlockingIOError:
                    return False
                if not count:
                    raise ConnectionResetError(_CLOSED)
                self._missing = self._missing[count:]
            ended = self._header == _END
            if self._message is not None or (ended and not self._tag_bytes):
                return True
            length = 0 if ended else int.from_bytes(self._header, "little")
            if length > self._most_bytes:
                raise OSError(too_long(length, self._most_bytes))
            whole = np.empty(length + self._tag_bytes, np.uint8)  # unlike a bytearray, not zeroed first
            self._message = self._missing = whole.data

    async def _wait_for_message(self) -> None:
        """Wait until `_read_available` has completed a message. Raises the same errors."""
        self._receiver = self._loop.create_future()
        self._watch_readable()
        try:
            await self._receiver
        except asyncio.CancelledError:
            self.cancel()  # part of a message may be lost
            raise
        finally:
            self._receiver = None

    def _watch_readable(self) -> None:
        """Register `_on_readable` with the event loop, to be called once enough data has arrived."""
        self._wake_after(max(1, min(len(self._missing), _WAKE_BYTES)))
        if not self._watched:
            self._watched = True
            self._loop.add_reader(self._fd, self._on_readable)

    def _wake_after(self, least_bytes: int) -> None:
        """Make the socket count as readable only once so many bytes have arrived."""
        if least_bytes != self._least_bytes:
            self._connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, least_bytes)
            self._least_bytes = least_bytes

    def _on_readable(self) -> None:
        """Read available data for the waiting receiver, and wake it once a message is complete."""
        receiver = self._receiver
        if receiver is None or receiver.done():
            self._watched = False  # nobody reads the data now, and the event loop would call this again and again
            self._loop.remove_reader(self._fd)
            return
        try:
            if self._read_available():
                receiver.set_result(None)
            else:
                self._watch_readable()
        except OSError as error:
            receiver.set_exception(error)

    async def _wait_until_ready(self, *, writes: bool) -> None:
        """Wait until the socket accepts data, or until data has arrived."""
        loop, fd = self._loop, self._fd
        waiting = loop.create_future()
        self._waiting.add(waiting)
        if writes:
            loop.add_writer(fd, _wake, waiting)
        else:
            self._wake_after(1)
            self._watched = False
            loop.add_reader(fd, _wake, waiting)
        try:
            await waiting
        except asyncio.CancelledError:
            self.cancel()  # part of a message may have been transferred
            raise
        finally:
            self._waiting.discard(waiting)
            if not self.broken:
                (loop.remove_writer if writes else loop.remove_reader)(fd)

    def _peek(self) -> bytes | None:
        """Return the next byte without consuming it; None: none arrived yet; empty: closed."""
        try:
            return self._connection.recv(1, socket.MSG_PEEK)
        except BlockingIOError:
            return None
        except OSError:
            return b""

    def _failure(self, why: str) -> StreamBrokenError:
        """Close the connection, and return the error to raise."""
        self.cancel()
        return StreamBrokenError(f"the connection was interrupted ({self.name}: {why})")


def _wake(waiting: asyncio.Future[None]) -> None:
    if not waiting.done():
        waiting.set_result(None)
