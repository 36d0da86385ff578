"""Send only a checksum of a chunk that no node changes, such as the unused rows of an embedding table.

If the two checksums are equal, neither side has anything to add. Otherwise the chunk is left for the next exchange,
which sends its values.
"""

from __future__ import annotations

import numpy as np
import xxhash

from adpsgd_node.codecs.codec import ChunkCode
from adpsgd_node.kernels.kernels import Buffer, Codes, Sums, Vector

DIGEST_BYTES = 8


def digest_of(values: Vector) -> bytes:
    """Return `DIGEST_BYTES` that tell whether two contiguous chunks are equal bit for bit."""
    return xxhash.xxh3_64_digest(values.data)


class Checksum(ChunkCode):
    """Encodes one chunk as no bytes at all, in one exchange, on one side."""

    def __init__(self) -> None:
        self.check = 0
        """32 bits of the encoded values' digest. If two of them are equal by chance, the chunk misses one exchange."""
        self.squares = 0.0
        """Sum of the squares of the encoded values; not finite if a value is not."""

    def __str__(self) -> str:
        return "checksum"

    def encoded_bytes(self, elements: int) -> int:
        del elements
        return 0

    def encode(self, values: Vector, out: Codes | None = None) -> Codes:
        """Set `check` and `squares`."""
        self.check = int.from_bytes(digest_of(values)[-4:], "big")
        with np.errstate(over="ignore", invalid="ignore"):  # the caller checks the result
            self.squares = float(np.dot(values, values))
        return np.empty(0, np.uint8) if out is None else out

    def compare(self, theirs: Buffer, mine: Buffer, elements: int) -> Sums:
        """Return a distance of 0, as the responder has compared the checksums."""
        del mine
        self._check_length(theirs, elements)
        return Sums(0.0, self.squares, self.squares, 0.0)

    def move(self, total: Vector, theirs: Buffer, mine: Buffer, factor: float) -> None:
        del total, theirs, mine, factor

    def finite(self, data: Buffer, elements: int) -> bool:
        self._check_length(data, elements)
        return True
