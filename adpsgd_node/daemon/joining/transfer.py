"""Move chunks over a stream, the same way for the model, frozen tensors, the best model and an export.

request -> header -> chunk, chunk, ... -> trailer        each chunk has a checksum, and the trailer one over these
"""

from __future__ import annotations

import asyncio
import contextlib
import zlib
from collections.abc import AsyncIterator, Callable

from adpsgd_node.errors import DamagedError, StreamBrokenError, UnreachableError, WireError
from adpsgd_node.ids import Address
from adpsgd_node.net.transport import Stream, StreamMethod, Transport, broken_after
from adpsgd_node.wire.fetch import FetchChunk, FetchHeader, FetchRequest, FetchTrailer, decode_fetch, encode_fetch

REQUEST_TIMEOUT_S = 10.0
"""Time for a node that has connected to send its request."""
SEND_TIMEOUT_S = 30.0
"""A receiver that reads nothing for so long is dropped: others wait for its place, or a copy takes memory."""
END_S = 5.0
"""Time for the sender to end its side of a stream after the trailer."""


class PeerError(WireError):
    """A peer sends nothing usable. The text is the end of a sentence that begins with the peer's name."""


class RefusedError(PeerError):
    """A peer refuses to send what it was asked for."""

    def __init__(self, detail: str, retry_after_ms: int = 0) -> None:
        """`retry_after_ms`: when to ask again; 0: never."""
        super().__init__(f"refused: {detail}")
        self.detail = detail
        self.retry_after_ms = retry_after_ms


def describe_failure(error: Exception, *, advise: bool = True) -> str:
    """Return why a peer's data did not arrive, to follow the peer's name. advise: add what to do if this repeats."""
    if isinstance(error, PeerError):
        return str(error)
    if isinstance(error, DamagedError):
        advice = "; if this happens again, check the network and the memory of both machines" if advise else ""
        return f"sent data that arrived damaged{advice} ({error})"
    if isinstance(error, WireError):
        advice = "; if this happens again, install the same version of adpsgd-node on all nodes" if advise else ""
        return f"sent data that cannot be read{advice} ({error})"
    what = "cannot be reached" if isinstance(error, UnreachableError) else "did not send everything"
    return f"{what} ({error})"


class ChunkStream:
    """One end of one transfer. Its methods raise `StreamBrokenError`; those that receive also `WireError`."""

    def __init__(
        self, stream: Stream, silence_s: float | None = None, decode: Callable[[bytes], object] = decode_fetch
    ) -> None:
        """silence_s: longest wait for a frame; None: the caller has deadlines of its own."""
        self._stream = stream
        self._silence_s = silence_s
        self._decode = decode
        self._digest = 0
        """Checksum over the checksums of the chunks so far."""

    async def send(self, message: bytes) -> None:
        """Send one message, if the receiver reads it in time."""
        async with broken_after(SEND_TIMEOUT_S, "the receiving node read nothing"):
            await self._stream.send(message)

    async def send_chunk(self, chunk: FetchChunk) -> None:
        self._count(chunk)
        await self.send(encode_fetch(chunk))

    async def send_trailer(self) -> None:
        await self.send(encode_fetch(FetchTrailer(self._digest)))

    async def receive(self) -> object:
        """Wait for the next frame."""
        async with broken_after(self._silence_s, "nothing was received"):
            message = await self._stream.receive()
        if message is None:
            raise StreamBrokenError("the connection ended before all data had arrived")
        return self._decode(message)

    async def receive_header(self) -> FetchHeader:
        header = await self.receive()
        if not isinstance(header, FetchHeader):
            raise WireError(f"expected FetchHeader, got {type(header).__name__}")
        return header

    async def receive_chunk(self, index: int, size_bytes: int, *, or_less: bool = False) -> bytes | memoryview:
        """Return the data of the next frame, which must be chunk `index`, undamaged and of this size."""
        chunk = await self.receive()
        if not isinstance(chunk, FetchChunk) or chunk.index != index:
            raise WireError(f"expected chunk {index}, got another frame")
        if len(chunk.data) > size_bytes or (len(chunk.data) < size_bytes and not or_less):
            raise WireError(f"chunk {index} has {len(chunk.data)} bytes, not {size_bytes}")
        if zlib.crc32(chunk.data) != chunk.crc32:
            raise DamagedError(f"chunk {index} fails its checksum")
        self._count(chunk)
        return chunk.data

    async def receive_trailer(self) -> None:
        if await self.receive() != FetchTrailer(self._digest):
            raise DamagedError("the chunks do not match their checksum")

    def _count(self, chunk: FetchChunk) -> None:
        self._digest = zlib.crc32(chunk.crc32.to_bytes(4, "little"), self._digest)


@contextlib.asynccontextmanager
async def fetching(
    transport: Transport, peer: Address, request: FetchRequest, silence_s: float | None = None
) -> AsyncIterator[ChunkStream]:
    """Send a request, and yield the stream of the answer, which is closed after the block."""
    stream = await transport.open(peer, StreamMethod.FETCH, bulk=True)
    ended = False
    try:
        await stream.send(encode_fetch(request))
        await stream.end()
        yield ChunkStream(stream, silence_s)
        # After a clean end the connections can carry another stream. All data is here, so any other end is no error.
        with contextlib.suppress(TimeoutError, StreamBrokenError):
            async with asyncio.timeout(END_S):
                ended = await stream.receive() is None
    finally:
        if not ended:
            stream.cancel()
