"""Send a joining node the tensors that are not exchanged, such as frozen parameters, from the trainer's files."""

from __future__ import annotations

import os
import zlib
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from functools import partial
from pathlib import Path

from adpsgd_node.checkpoint.unexchanged_file import UnexchangedTensors
from adpsgd_node.checkpoint.unexchanged_reader import entry_of, values_of
from adpsgd_node.core.membership.packet import Refusal, RefusalReason
from adpsgd_node.daemon.joining.transfer import ChunkStream
from adpsgd_node.daemon.runtime.thread import in_thread
from adpsgd_node.errors import CheckpointError, StreamBrokenError
from adpsgd_node.wire.fetch import FetchChunk, FetchHeader, encode_fetch

PART_BYTES = 1 << 20
"""Size of one message."""
RETRY_AFTER_MS = 500
"""When a joining node should ask again for files that the trainer is still writing."""


async def send_tensors(
    answer: ChunkStream,
    afford: Callable[[int], Awaitable[None]],
    unexchanged: UnexchangedTensors,
    folder: Path,
    names: Sequence[str],
) -> int:
    """Send the values of the named tensors; return the number of bytes.

    `afford` waits until that many bytes may be sent. `folder` has the files that `unexchanged` names. Raises
    `StreamBrokenError` when a file is removed or damaged meanwhile.
    """
    sizes = {each.name: entry_of(each).size_bytes for each in unexchanged.tensors if not each.exchanged}
    try:
        if unknown := [name for name in names if name not in sizes]:
            raise CheckpointError(
                f"its model has no frozen parameter or buffer {unknown[0]}: run the same script on all nodes"
            )
        parts = _regroup(await in_thread(partial(values_of, unexchanged, folder, names)))
    except CheckpointError as error:
        refusal = Refusal(RefusalReason.FULL, str(error))
        await answer.send(encode_fetch(FetchHeader(refusal=refusal, retry_after_ms=RETRY_AFTER_MS)))
        return 0
    return await _send_parts(answer, afford, parts, sum(sizes[name] for name in names))


async def send_file(answer: ChunkStream, afford: Callable[[int], Awaitable[None]], path: Path) -> int:
    """Send a whole file; return its size in bytes. Raises `StreamBrokenError` when it cannot be read.

    `afford` waits until that many bytes may be sent.
    """
    try:
        with await in_thread(lambda: path.open("rb")) as file:  # stays readable if the file is replaced
            total = os.fstat(file.fileno()).st_size
            return await _send_parts(answer, afford, iter(partial(file.read, PART_BYTES), b""), total)
    except OSError as error:
        raise StreamBrokenError(f"{path} cannot be read: {error.strerror}") from None


async def _send_parts(
    answer: ChunkStream, afford: Callable[[int], Awaitable[None]], parts: Iterator[bytes], total: int
) -> int:
    """Send `total` bytes in parts, each with its checksum, and at the end a checksum over these; return `total`."""
    count = -(-total // PART_BYTES)
    await answer.send(encode_fetch(FetchHeader(chunk_count=count, chunk_bytes=PART_BYTES)))
    for index in range(count):
        try:
            part = await in_thread(partial(next, parts, b""))
        except (CheckpointError, OSError) as error:
            raise StreamBrokenError(f"a file of the model cannot be read: {error}") from None
        await afford(len(part))
        await answer.send_chunk(FetchChunk(index, zlib.crc32(part), part))
    await answer.send_trailer()
    return total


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
