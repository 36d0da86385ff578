"""Average the model with a peer's, one chunk of the model buffer at a time.

Both sides compute `d = s * (theirs - mine) / 2` from the same two vectors, decoded from what was sent, and the same
scale s (1 unless the exchange is clipped). IEEE subtraction is antisymmetric, halving is exact and rounding is
symmetric, so the two deltas are exact negatives (invariant 1).
"""

from __future__ import annotations

import enum
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from adpsgd_node.codecs import ChunkCode
from adpsgd_node.core.exchange.grid import ChunkDistances
from adpsgd_node.core.exchange.guard import NormJump, Norms
from adpsgd_node.core.exchange.quarantine import Offence, OffenceKind
from adpsgd_node.daemon.exchange.own_buffers import OwnBufferSpans
from adpsgd_node.daemon.exchange.own_change import OwnChange
from adpsgd_node.kernels.kernels import Buffer
from adpsgd_node.model_buffer import ModelBuffer
from adpsgd_node.wire.chunk import ChunkBuffer


class Side(enum.Enum):
    """Whose values of a chunk are not finite."""

    OWN = "own"
    THEIRS = "theirs"


@dataclass(frozen=True, slots=True)
class Averaged:
    """One chunk was averaged."""

    distance_squared: float
    """|theirs - mine|^2 over the chunk, before averaging."""
    norm_squared: float
    """|mine|^2 over the chunk."""
    scale: float = 1.0
    """Scale s of the applied delta: 1 moves both models to the middle."""
    lossless: bool = True
    """Whether the delta was computed from the parameters themselves, not from rounded ones."""

    @property
    def distance_after_squared(self) -> float:
        """Upper bound of |theirs - mine|^2 after averaging, if rounding errors of fp32 are ignored."""
        return (1.0 - self.scale) ** 2 * self.distance_squared if self.lossless else self.distance_squared


@dataclass(frozen=True, slots=True)
class NonFinite:
    """The chunk holds values that cannot be averaged; nothing of it was applied."""

    side: Side


def offence_of(refused: NonFinite | NormJump, index: int) -> Offence | None:
    """Return the peer's offence in chunk `index`; None if the fault is this node's, or not certain yet."""
    match refused:
        case NormJump(ratio, watched=True):  # else too little is known of the chunk's usual norm to blame the peer
            return Offence(OffenceKind.NORM_JUMP, index, ratio)
        case NonFinite(Side.THEIRS):
            return Offence(OffenceKind.NON_FINITE, index)
        case _:
            return None


NormCheck = Callable[[Norms], NormJump | float]
"""Checks the norms of a chunk before it is applied; returns the scale to apply, or the reason to refuse the chunk."""


def accept_whole(norms: Norms) -> float:
    """Return 1, to apply the full delta whatever the norms."""
    del norms
    return 1.0


class ChunkAverager:
    """Averages the chunks of one node's model buffer."""

    def __init__(self, model_buffer: ModelBuffer, own: Sequence[int] = ()) -> None:
        """own: positions of the buffers that each node keeps to itself."""
        self.own = OwnBufferSpans(model_buffer.layout, own)
        self.own_change = OwnChange(model_buffer)
        self.frozen = False
        """Average the parameters as the trainer last published them, without other exchanges since then (D-PSGD)."""
        self.distances = ChunkDistances(len(model_buffer.layout.chunks))
        """How far apart each chunk was at earlier exchanges, which determines its quantization."""
        self._model_buffer = model_buffer
        largest = max(stop - start for start, stop in model_buffer.layout.chunks)
        self._view = np.empty(largest, np.float32)

    def elements(self, index: int) -> int:
        """Return the number of values in a chunk."""
        start, stop = self._model_buffer.layout.chunks[index]
        return stop - start

    def view(self, index: int) -> NDArray[np.float32]:
        """Return the chunk's present parameters: float32 [elements], valid until the next call."""
        if self.frozen:
            return self._model_buffer.live_chunk(index)
        return self._model_buffer.read_view(index, self._view[: self.elements(index)])

    def exchanged(self, index: int, *, without_own: bool) -> NDArray[np.float32]:
        """Return the chunk's present parameters as `view` does.

        without_own: with zeros for the buffers that each node keeps to itself.
        """
        if not (without_own and self.own.lie_in(index)):
            return self.view(index)
        values = self._view[: self.elements(index)]
        if (view := self.view(index)) is not values:
            np.copyto(values, view)
        self.own.clear(index, values)
        return values

    def snapshot(self, index: int, code: ChunkCode, *, without_own: bool = False) -> ChunkBuffer:
        """Encode the chunk's present parameters directly into the memory of a message.

        without_own: write zeros for the buffers that each node keeps to itself.
        """
        buffer = ChunkBuffer(code.encoded_bytes(self.elements(index)))
        if without_own and self.own.lie_in(index):
            code.encode(self.exchanged(index, without_own=True), buffer.payload)
            return buffer
        if self.frozen or not code.is_native_fp32:
            code.encode(self.view(index), buffer.payload)
            return buffer
        values = buffer.payload.view(
            np.float32
        )  # fp32 needs no encoding: read the model buffer into the message itself
        if (view := self._model_buffer.read_view(index, values)) is not values:
            np.copyto(values, view)
        return buffer

    def apply(
        self, code: ChunkCode, index: int, theirs: Buffer, mine: Buffer, check: NormCheck = accept_whole
    ) -> Averaged | NonFinite | NormJump:
        """Move the chunk from `mine` towards `theirs` (both encoded): half-way times the scale that `check` returns.

        Nothing is applied unless the result is `Averaged`. Raises `WireError` on a wrong length.
        """
        elements = self.elements(index)
        distance_squared, norm_squared, other_squared, largest = code.compare(theirs, mine, elements)
        if not math.isfinite(distance_squared):
            return NonFinite(Side.THEIRS if code.finite(mine, elements) else Side.OWN)
        norm = math.sqrt(norm_squared)
        verdict = check(Norms(norm, math.sqrt(other_squared), math.sqrt(distance_squared)))
        if isinstance(verdict, NormJump):
            return verdict
        self.distances.compared(index, largest, norm)
        self._move(code, index, theirs, mine, 0.5 * verdict)
        return Averaged(distance_squared, norm_squared, verdict, code.is_native_fp32)

    def revert(self, code: ChunkCode, index: int, theirs: Buffer, mine: Buffer, scale: float = 1.0) -> None:
        """Undo an `apply` with the same arguments and `scale`."""
        self._move(code, index, theirs, mine, -0.5 * scale)

    def _move(self, code: ChunkCode, index: int, theirs: Buffer, mine: Buffer, factor: float) -> None:
        """Add `(theirs - mine) * factor` to the chunk."""
        add = self.own_change.watching(index, lambda received: code.move(received, theirs, mine, factor))
        self._model_buffer.add_delta_in_place(index, add)
