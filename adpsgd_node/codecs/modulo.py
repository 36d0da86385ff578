"""Send only the lowest bits of quantized values: enough for the difference of two models that are close.

Both sides round their values to integers K in multiples of a unit, a power of two, and send the codes K modulo 2^bits.
If no two values differ by 2^(bits - 1) units or more, the difference of the codes, wrapped to the shorter way round, is
that of the integers (Lu, De Sa 2020, arXiv 2002.11787). Both sides compute it from the same two codes, so their deltas
are exact opposites whatever was sent. A checksum over the upper bits tells the responder whether the difference is
right.

Before rounding, a dither is added that is the same on both sides and uniform over [0, 1) across exchanges: rounding is
unbiased, and equal values stay equal.
"""

from __future__ import annotations

import functools
import math

import numpy as np
import numpy.typing as npt

from adpsgd_node.codecs.codec import ChunkCode
from adpsgd_node.core.exchange.encoding import Grid
from adpsgd_node.kernels import kernels
from adpsgd_node.kernels.kernels import DITHER_ELEMENTS, Buffer, Codes, Dither, Sums, Vector

_STRIDE = 7919
"""Distance in the dither table between the starts of successive exchanges or chunks: their dithers differ."""


class Modulo(ChunkCode):
    """Encodes and compares one chunk in one exchange, on one side."""

    def __init__(self, grid: Grid, exchange_id: int, index: int, theirs: Buffer | None = None) -> None:
        """Prepare the encoding of chunk `index`. Both sides derive the same dither from `exchange_id` and `index`.

        theirs: the codes received from the initiator, if this side is the responder.
        """
        self.grid = grid
        self.check = 0
        """Checksum of the encoded values, sent with them. On the responder: the checksum that `theirs` should have."""
        self.squares = 0.0
        """Sum of the squares of the encoded values; not finite if a value is not."""
        self._unit = math.ldexp(1.0, grid.exponent)
        self._dither = Dither(dither_table(), _STRIDE * (exchange_id + index) % DITHER_ELEMENTS)
        self._theirs = theirs
        self._apart: tuple[int, int] | None = None
        """The result of `compare_codes` for the encoded values and `theirs`, if this side is the responder."""

    def __str__(self) -> str:
        return f"int{self.grid.bits}"

    def encoded_bytes(self, elements: int) -> int:
        return -(-elements * self.grid.bits // 8)

    def encode(self, values: Vector, out: Codes | None = None) -> Codes:
        """Return the values' codes, two in a byte if they have 4 bits; set `check` and `squares`."""
        codes = out if out is not None and self.grid.bits == 8 else np.empty(len(values), np.uint8)
        theirs = None if self._theirs is None else self._codes(self._theirs, len(values))
        found = kernels.quantize(values, codes, theirs, self._dither, 1 / self._unit, self.grid.bits)
        self.check, self.squares = found.check, found.squares
        if theirs is not None:
            self._apart = found.distance_squared, found.largest
        return codes if self.grid.bits == 8 else _packed(codes, out)

    def compare(self, theirs: Buffer, mine: Buffer, elements: int) -> Sums:
        """Return the distance of both vectors. The norm of `theirs` is only an upper bound: own norm plus distance.

        On the responder, `theirs` must be the codes given to the constructor, and `mine` the result of the last
        `encode`.
        """
        squares, largest = self._apart or kernels.compare_codes(
            self._codes(theirs, elements), self._codes(mine, elements), self.grid.bits
        )
        distance_squared = squares * self._unit**2
        most = math.sqrt(self.squares) + math.sqrt(distance_squared)
        return Sums(distance_squared, self.squares, most**2, largest * self._unit)

    def move(self, total: Vector, theirs: Buffer, mine: Buffer, factor: float) -> None:
        codes = self._codes(theirs, len(total)), self._codes(mine, len(total))
        kernels.move_codes(total, *codes, self._unit, factor, self.grid.bits)

    def finite(self, data: Buffer, elements: int) -> bool:
        """Return True, as codes are integers; `squares` tells whether the encoded values were finite."""
        self._check_length(data, elements)
        return True

    def _codes(self, data: Buffer, elements: int) -> Codes:
        """Return received or sent bytes as one code per value."""
        self._check_length(data, elements)
        codes = np.frombuffer(data, np.uint8)
        return codes if self.grid.bits == 8 else _unpacked(codes, elements)


@functools.cache
def dither_table() -> npt.NDArray[np.uint32]:
    """Return odd uint32 numbers whose upper bits take each value from 0 to `DITHER_ELEMENTS` - 1 once, shuffled."""
    numbers = np.arange(DITHER_ELEMENTS, dtype=np.uint32)
    mixed = numbers * np.uint32(2654435769)  # 2^32 over the golden ratio: Knuth's multiplicative hashing
    mixed ^= mixed >> np.uint32(15)
    mixed *= np.uint32(2246822519)
    mixed ^= mixed >> np.uint32(13)
    ranks = np.empty_like(numbers)
    ranks[np.argsort(mixed, kind="stable")] = numbers
    table: npt.NDArray[np.uint32] = (ranks << np.uint32(18)) | (mixed & np.uint32((1 << 18) - 1)) | np.uint32(1)
    table.flags.writeable = False
    return table


def _packed(codes: Codes, out: Codes | None) -> Codes:
    """Pack 4-bit codes into bytes: the first half in the lower bits, the second half in the upper."""
    half = -(-len(codes) // 2)
    packed = np.empty(half, np.uint8) if out is None else out
    packed[:] = codes[:half]
    packed[: len(codes) - half] |= codes[half:] << 4
    return packed


def _unpacked(packed: Codes, elements: int) -> Codes:
    """Return the 4-bit codes that `_packed` has packed, one per byte."""
    half = len(packed)
    codes = np.empty(elements, np.uint8)
    np.bitwise_and(packed, 15, out=codes[:half])
    np.right_shift(packed[: elements - half], 4, out=codes[half:])
    return codes
