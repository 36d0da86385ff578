"""Implement a `Stream` over one that a relay passes on, encrypted between its two ends with the run's certificates.

    stream  = message* end
    message = length (4 bytes, little-endian, below 2^32 - 1) data
    end     = ff ff ff ff

With TLS these bytes are encrypted. They travel in parts, so that a relay holds little at one time. The end is a message
of its own, as the relay could otherwise cut off the last messages unnoticed.
"""

from __future__ import annotations

import asyncio
import contextlib
import ssl
from typing import cast

from adpsgd_node.core.joining.mismatch import too_long
from adpsgd_node.errors import StreamBrokenError
from adpsgd_node.net.credentials import Credentials
from adpsgd_node.net.tls.context import client_context, server_context
from adpsgd_node.net.transport import Message, Stream
from adpsgd_node.wire.limits import MAX_MESSAGE_BYTES
from adpsgd_node.wire.relay import decode_relay_data, encode_relay_data

PART_BYTES = 1 << 18
"""Most bytes that are encrypted and sent in one part: less than a relay accepts, which leaves room for TLS."""
CLOSE_S = 5.0
"""Time for the other end and the relay to close a stream that has ended, in seconds."""
_HEADER_BYTES = 4
_END = b"\xff" * _HEADER_BYTES


class RelayedStream(Stream):
    """One end of a relayed stream. Both ends have opened `inner`, their stream to the relay."""

    def __init__(self, inner: Stream, credentials: Credentials, *, callee: str = "") -> None:
        """callee: name of the node that must answer; empty: this node answers."""
        self._inner = inner
        self._callee = callee
        self._sending = asyncio.Lock()
        """Held while a message is sent, as `receive` may end this side meanwhile."""
        self._sent_end = self._received_end = False
        self._received = bytearray()
        """Decrypted bytes that `receive` has not returned yet: less than one message and one part."""
        self._tls: ssl.SSLObject | None = None
        self._encrypted_in, self._encrypted_out = ssl.MemoryBIO(), ssl.MemoryBIO()
        if (certificates := credentials.current()) is not None:
            context = client_context(certificates) if callee else server_context(certificates)
            self._tls = context.wrap_bio(
                self._encrypted_in,
                self._encrypted_out,
                server_side=not callee,
                server_hostname=(certificates.server_name or callee) if callee else None,
            )

    async def handshake(self) -> frozenset[str]:
        """Complete the TLS handshake, if there is a key. Returns the names in the certificate of the other end.

        Raises `StreamBrokenError`, also if the other end is not the node that it should be.
        """
        if self._tls is None:
            return frozenset()
        while True:
            try:
                self._tls.do_handshake()
            except ssl.SSLWantReadError:
                await self._flush()
                self._encrypted_in.write(await self._receive_part())
            except ssl.SSLError as error:
                with contextlib.suppress(StreamBrokenError):
                    await self._flush()  # tells the other end why
                raise self._failure(error) from error
            else:
                await self._flush()
                names = (self._tls.getpeercert() or {}).get("subjectAltName", ())
                return frozenset(name for _, name in cast("tuple[tuple[str, str], ...]", names))

    async def send(self, message: Message) -> None:
        async with self._sending:
            if self._sent_end:
                raise StreamBrokenError("the relayed stream has ended")
            await self._send(len(message).to_bytes(_HEADER_BYTES, "little") + message)

    async def receive(self) -> bytes | None:
        if self._received_end:
            return None
        header = await self._read(_HEADER_BYTES)
        if header == _END:
            self._received_end = True
            if self._callee:  # the other end has returned from its handler, so this stream is over
                await self.close()
            return None
        length = int.from_bytes(header, "little")
        if length > MAX_MESSAGE_BYTES:
            self.cancel()
            raise StreamBrokenError(too_long(length, MAX_MESSAGE_BYTES))
        return await self._read(length)

    async def end(self) -> None:
        async with self._sending:
            if not self._sent_end:
                self._sent_end = True
                with contextlib.suppress(StreamBrokenError):  # `receive` reports the reason
                    await self._send(_END)
                    await self._inner.end()

    async def close(self) -> None:
        """End this side, and drop what still comes until the relay has closed the stream; never raises an error."""
        try:
            async with asyncio.timeout(CLOSE_S):
                await self.end()
                while await self._inner.receive() is not None:
                    pass
        except (TimeoutError, StreamBrokenError):
            self.cancel()

    def cancel(self) -> None:
        self._inner.cancel()

    async def _send(self, data: bytes) -> None:
        """Encrypt and send bytes, part by part."""
        whole = memoryview(data)
        for start in range(0, len(whole), PART_BYTES):
            part = whole[start : start + PART_BYTES]
            if self._tls is None:
                await self._inner.send(encode_relay_data(part))
                continue
            while part:
                part = part[self._tls.write(part) :]
            await self._flush()

    async def _flush(self) -> None:
        """Send what TLS has written."""
        if data := self._encrypted_out.read():
            await self._inner.send(encode_relay_data(data))

    async def _read(self, count: int) -> bytes:
        """Return the next `count` bytes of the stream."""
        while len(self._received) < count:
            self._received += self._decrypt(await self._receive_part())
        data = bytes(memoryview(self._received)[:count])
        del self._received[:count]
        return data

    async def _receive_part(self) -> bytes:
        message = await self._inner.receive()
        if message is None:
            raise StreamBrokenError("the relay closed the stream before its end")
        return decode_relay_data(message)

    def _decrypt(self, data: bytes) -> bytes:
        if self._tls is None:
            return data
        self._encrypted_in.write(data)
        parts = []
        try:
            while part := self._tls.read(PART_BYTES):
                parts.append(part)
        except ssl.SSLWantReadError:  # all that has arrived is decrypted
            pass
        except ssl.SSLError as error:
            self.cancel()
            raise self._failure(error) from error
        return b"".join(parts)

    def _failure(self, error: ssl.SSLError) -> StreamBrokenError:
        peer = self._callee or "the calling node"
        return StreamBrokenError(f"no encrypted connection to {peer} through another node: {error}")
