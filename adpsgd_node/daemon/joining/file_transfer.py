"""Send and fetch what a node has in files: the tensors that are not exchanged, and the best model.

The bytes travel in parts of equal size. After a break, the receiver asks only for the parts that its file lacks.
"""

from __future__ import annotations

import os
import zlib
from collections.abc import Awaitable, Callable, Iterable, Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import BinaryIO

from adpsgd_node.checkpoint.frozen_file import FrozenTensors, entry_of, values_of
from adpsgd_node.core.membership.packet import Refusal, RefusalReason
from adpsgd_node.daemon.joining.transfer import ChunkStream, RefusedError, fetching
from adpsgd_node.daemon.runtime.thread import clean_up, in_thread
from adpsgd_node.errors import CheckpointError, StreamBrokenError, WireError
from adpsgd_node.ids import Address
from adpsgd_node.net.transport import Transport
from adpsgd_node.wire.fetch import FetchChunk, FetchHeader, FetchRequest, encode_fetch

PART_BYTES = 1 << 20
"""Size of one message."""
SILENCE_S = 40.0
"""A peer that sends nothing for so long is given up: one part takes less time even at the smallest budget."""
RETRY_AFTER_MS = 500
"""When a joining node should ask again for files that the trainer is still writing."""

Afford = Callable[[int], Awaitable[None]]
"""Waits until that many bytes may be sent."""


async def fetch_file(
    transport: Transport, peer: Address, request: FetchRequest, path: Path, total: int, head: bytes = b""
) -> None:
    """Fetch `total` bytes into a file, after `head`; of the best model, whose header varies, at most so many.

    The whole parts that the file has are kept, so remove it before asking for other content. Raises `OSError`,
    `TransportError` or `WireError`; after a wrong answer the file is emptied.
    """
    file = await in_thread(lambda: path.open("ab"))
    try:
        if not file.tell():
            await in_thread(partial(file.write, head))
        request = replace(request, first_part=(file.tell() - len(head)) // PART_BYTES)
        async with fetching(transport, peer, request, SILENCE_S) as answer:
            await receive_parts(answer, request, file, len(head), total)
        await in_thread(file.close)
    except BaseException as error:
        if isinstance(error, WireError) and not isinstance(error, RefusedError):
            await clean_up(partial(file.truncate, 0))
        await clean_up(file.close)
        raise


async def receive_parts(answer: ChunkStream, request: FetchRequest, file: BinaryIO, start: int, total: int) -> None:
    """Append the parts of an answer to a file, in which part 0 begins at `start`. Raises `WireError` if it is wrong."""
    header, exact = await answer.receive_header(), not request.best
    if header.refusal is not None:
        raise RefusedError(header.refusal.detail, header.retry_after_ms)
    count = -(-total // header.chunk_bytes) if header.chunk_bytes else -1
    if header.chunk_count > count or (exact and header.chunk_count != count):
        raise WireError(
            f"the peer announced {header.chunk_count} parts of {header.chunk_bytes} bytes, which do not fit {total} "
            "bytes"
        )
    kept = header.first_part * header.chunk_bytes
    if kept not in (0, request.first_part * PART_BYTES):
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
    sizes = {each.name: entry_of(each).size_bytes for each in frozen.tensors if not each.exchanged}
    try:
        if unknown := [name for name in names if name not in sizes]:
            raise CheckpointError(
                f"its model has no frozen parameter or buffer {unknown[0]}: run the same script on all nodes"
            )
        parts = _regroup(await in_thread(partial(values_of, frozen, folder, names, first * PART_BYTES)))
    except CheckpointError as error:
        refusal = Refusal(RefusalReason.FULL, str(error))
        await answer.send(encode_fetch(FetchHeader(refusal=refusal, retry_after_ms=RETRY_AFTER_MS)))
        return 0
    return await _send_parts(answer, afford, parts, first, sum(sizes[name] for name in names))


async def send_file(answer: ChunkStream, afford: Afford, path: Path, first: int) -> int:
    """Send a file from part `first` on; return the bytes sent. Raises `StreamBrokenError` when it cannot be read."""
    try:
        with await in_thread(lambda: path.open("rb")) as file:  # stays readable if the file is replaced
            total = os.fstat(file.fileno()).st_size
            file.seek(first * PART_BYTES)
            return await _send_parts(answer, afford, iter(partial(file.read, PART_BYTES), b""), first, total)
    except OSError as error:
        raise StreamBrokenError(f"{path} cannot be read: {error.strerror}") from None


async def _send_parts(answer: ChunkStream, afford: Afford, parts: Iterator[bytes], first: int, total: int) -> int:
    """Send the header, the parts of `total` bytes from part `first` on, and the trailer; return the bytes sent."""
    count = -(-total // PART_BYTES)
    await answer.send(encode_fetch(FetchHeader(chunk_count=count, chunk_bytes=PART_BYTES, first_part=first)))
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
