"""Send and receive data in checksummed chunks: the model, frozen and constant tensors, the best model, or an export.

    request -> header -> chunk, chunk, ... -> trailer

Each chunk has a checksum, and the trailer has a checksum over these checksums. `ChunkStream` is either end of such a
stream.

The frozen and constant tensors and the best model are sent from files, and received into a file. Their bytes travel in
chunks of equal size, called *parts*. After a broken stream, the receiver asks only for the parts that its file lacks.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import zlib
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import BinaryIO

from adpsgd_node.checkpoint.models.frozen_file import FrozenTensors, entry_of, values_of
from adpsgd_node.core.membership.packet import Refusal, RefusalReason
from adpsgd_node.core.tensor import Segment, TensorSpec
from adpsgd_node.daemon.runtime.task import clean_up, in_thread
from adpsgd_node.errors import CheckpointError, DamagedError, StreamBrokenError, UnreachableError, WireError
from adpsgd_node.ids import Address
from adpsgd_node.net.transport import (
    BUFFERED_BYTES,
    BULK_BYTES,
    Stream,
    StreamMethod,
    Transport,
    broken_after,
    time_limit_s,
)
from adpsgd_node.wire.model import FetchChunk, FetchHeader, FetchRequest, FetchTrailer, decode_fetch, encode_fetch

REQUEST_TIMEOUT_S = 10.0
"""Time for a node that has connected to send its request."""
END_S = 5.0
"""Time for the sender to end its side of a stream after the trailer."""

PART_BYTES = 1 << 20
"""Size of one part of a file, which is sent as one message."""
RETRY_AFTER_MS = 500
"""When a joining node should ask again for files that the trainer is still writing."""

Afford = Callable[[int], Awaitable[None]]
"""Waits until the sender's byte budget allows the given number of bytes."""


class PeerError(WireError):
    """A peer has sent nothing usable. The message is the rest of a sentence that begins with the peer's name."""


class RefusedError(PeerError):
    """A peer refuses to send what it was asked for."""

    def __init__(self, detail: str, retry_after_ms: int = 0) -> None:
        """Keep the peer's reason, and the milliseconds after which to ask again; 0 means not to ask again."""
        super().__init__(f"refused: {detail}")
        self.detail = detail
        self.retry_after_ms = retry_after_ms


def describe_failure(error: Exception, *, advise: bool = True) -> str:
    """Return why a peer's data did not arrive, as the rest of a sentence that begins with the peer's name.

    With `advise`, the text also says what to do if damaged or unreadable data arrives again.
    """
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
    """The sending or receiving end of one transfer.

    Its methods raise `StreamBrokenError`. Those that receive also raise `WireError` for a wrong or damaged frame.
    """

    def __init__(
        self, stream: Stream, silence_s: float | None = None, decode: Callable[[bytes], object] = decode_fetch
    ) -> None:
        """Wrap a stream. `silence_s` is the longest wait for a frame, or None if the caller has its own deadlines."""
        self._stream = stream
        self._silence_s = silence_s
        self._decode = decode
        self._digest = 0
        """Checksum over the checksums of the chunks so far."""

    async def send(self, message: bytes) -> None:
        """Send one message; raise `StreamBrokenError` if the receiver does not read it within `time_limit_s`.

        Such a receiver is dropped, because other nodes may be waiting for their turn, or a copy of the model may be
        held in memory for it.
        """
        async with broken_after(time_limit_s(max(len(message), BUFFERED_BYTES)), "the receiving node read too little"):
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

    async def receive_chunk(
        self, index: int, size_bytes: int, *, or_less: bool = False, or_none: bool = False
    ) -> bytes | memoryview:
        """Return the data of the next frame, which must be chunk `index` and undamaged.

        The data must have `size_bytes` bytes, or with `or_less` at most that many. With `or_none`, it may be empty.
        """
        frame = await self.receive()
        is_empty = or_none and isinstance(frame, FetchChunk) and not len(frame.data)
        return self._data_of(frame, index, 0 if is_empty else size_bytes, or_less=or_less)

    async def receive_rest(self, index: int, most_bytes: int) -> bytes:
        """Return the data of all chunks from `index` up to the trailer. Each has at most `PART_BYTES`."""
        parts: list[bytes] = []
        while (frame := await self.receive()) != FetchTrailer(self._digest):
            if len(parts) * PART_BYTES >= most_bytes or isinstance(frame, FetchTrailer):
                raise DamagedError("the chunks do not match their checksum, or are too many")
            parts.append(bytes(self._data_of(frame, index + len(parts), PART_BYTES, or_less=True)))
        return b"".join(parts)

    def _data_of(self, chunk: object, index: int, size_bytes: int, *, or_less: bool) -> bytes | memoryview:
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
        """Add a chunk's checksum to the checksum for the trailer."""
        self._digest = zlib.crc32(chunk.crc32.to_bytes(4, "little"), self._digest)


@contextlib.asynccontextmanager
async def fetching(
    transport: Transport, peer: Address, request: FetchRequest, total: int, silence_s: float | None = None
) -> AsyncIterator[ChunkStream]:
    """Send a request, and yield the stream of the answer, which is closed after the block.

    `total` is the size in bytes of the model or file, of which the request may ask for a part.
    """
    stream = await transport.open(peer, StreamMethod.FETCH, bulk=total >= BULK_BYTES)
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


async def fetch_file(
    transport: Transport,
    peer: Address,
    request: FetchRequest,
    path: Path,
    total: int,
    head: bytes = b"",
    check: Callable[[FetchHeader], None] = lambda _: None,
) -> None:
    """Fetch `total` bytes from a peer into a file that begins with `head`.

    Without a `head`, which would state the size, `total` is only an upper limit. Complete parts that are already in the
    file are kept, so remove the file before asking for other content.

    check: gets the peer's header before any part is read, and may raise an error.

    Raises `OSError`, `TransportError` or `WireError`. After a wrong or damaged answer the file is emptied.
    """
    file = await in_thread(lambda: path.open("ab"))
    try:
        if not file.tell():
            await in_thread(partial(file.write, head))
        request = replace(request, first_part=(file.tell() - len(head)) // PART_BYTES)
        async with fetching(transport, peer, request, total, time_limit_s(PART_BYTES)) as answer:
            header = await answer.receive_header()
            if header.refusal is not None:
                raise RefusedError(header.refusal.detail, header.retry_after_ms)
            check(header)
            await receive_parts(answer, header, request, file, len(head), total)
        await in_thread(file.close)
    except BaseException as error:
        if isinstance(error, WireError) and not isinstance(error, RefusedError):
            await clean_up(partial(file.truncate, 0))
        await clean_up(file.close)
        raise


async def receive_parts(
    answer: ChunkStream, header: FetchHeader, request: FetchRequest, file: BinaryIO, start: int, total: int
) -> None:
    """Append the parts of an answer to a file in which part 0 begins at byte `start`.

    Raises `WireError` if the answer does not fit the request.
    """
    exact = start > 0
    count = -(-total // header.chunk_bytes) if header.chunk_bytes else -1
    if header.chunk_count > count or (exact and header.chunk_count != count):
        raise WireError(
            f"the peer announced {header.chunk_count} parts of {header.chunk_bytes} bytes, which do not fit {total} "
            "bytes"
        )
    kept = header.first_part * header.chunk_bytes
    if kept != request.first_part * PART_BYTES:
        raise WireError(f"the peer begins with part {header.first_part}, not with part {request.first_part}")
    await in_thread(partial(file.truncate, start + kept))
    for index in range(header.first_part, header.chunk_count):
        size = min(header.chunk_bytes, total - index * header.chunk_bytes)
        last = not exact and index == header.chunk_count - 1  # only this part may be shorter than expected
        await in_thread(partial(file.write, await answer.receive_chunk(index, size, or_less=last)))
    await answer.receive_trailer()


async def send_tensors(
    answer: ChunkStream, afford: Afford, request: FetchRequest, frozen: FrozenTensors, folder: Path
) -> int:
    """Send the values of the requested tensors; return the number of bytes sent.

    `folder` has the files that `frozen` names. Raises `StreamBrokenError` when a file is removed or damaged
    meanwhile.
    """
    names, first = request.tensors, request.first_part
    known = {each.name: each for each in frozen.tensors if not each.exchanged}
    try:
        if unknown := [name for name in names if name not in known]:
            raise CheckpointError(
                f"its model has no frozen parameter or buffer {unknown[0]}: run the same script on all nodes"
            )
        parts = _regroup(await in_thread(partial(values_of, frozen, folder, names, first * PART_BYTES)))
    except CheckpointError as error:
        refusal = Refusal(RefusalReason.FULL, str(error))
        await answer.send(encode_fetch(FetchHeader(refusal=refusal, retry_after_ms=RETRY_AFTER_MS)))
        return 0
    specs = tuple(TensorSpec(name, known[name].shape, known[name].dtype, Segment.PARAMETERS) for name in names)
    return await _send_parts(
        answer, afford, parts, first, sum(entry_of(known[name]).size_bytes for name in names), specs
    )


async def send_file(answer: ChunkStream, afford: Afford, path: Path, first: int) -> int:
    """Send a file from part `first` on; return the bytes sent. Raises `StreamBrokenError` when it cannot be read."""
    try:
        with await in_thread(lambda: path.open("rb")) as file:  # stays readable if the file is replaced
            total = os.fstat(file.fileno()).st_size
            file.seek(first * PART_BYTES)
            return await _send_parts(answer, afford, iter(partial(file.read, PART_BYTES), b""), first, total)
    except OSError as error:
        raise StreamBrokenError(f"{path} cannot be read: {error.strerror}") from None


async def _send_parts(
    answer: ChunkStream,
    afford: Afford,
    parts: Iterator[bytes],
    first: int,
    total: int,
    tensors: tuple[TensorSpec, ...] = (),
) -> int:
    """Send the header, the parts of `total` bytes from part `first` on, and the trailer; return the bytes sent."""
    count = -(-total // PART_BYTES)
    await answer.send(
        encode_fetch(FetchHeader(chunk_count=count, chunk_bytes=PART_BYTES, first_part=first, tensors=tensors))
    )
    for index in range(first, count):
        try:
            part = await in_thread(partial(next, parts, b""))
        except (CheckpointError, OSError) as error:
            raise StreamBrokenError(f"a file of the model cannot be read: {error}") from None
        await afford(len(part))
        await answer.send_chunk(FetchChunk(index, zlib.crc32(part), part))
    await answer.send_trailer()
    return max(0, total - first * PART_BYTES)


def _regroup(pieces: Iterable[bytes]) -> Iterator[bytes]:
    """Join pieces of bytes, and cut them into parts of `PART_BYTES`; the last part may be shorter."""
    held = bytearray()
    for piece in pieces:
        held += piece
        while len(held) >= PART_BYTES:
            yield bytes(held[:PART_BYTES])
            del held[:PART_BYTES]
    if held:
        yield bytes(held)
