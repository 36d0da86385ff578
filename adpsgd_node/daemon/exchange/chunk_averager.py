"""Average the model with a peer's, one chunk of the model buffer at a time.

Both sides compute `d = s * (theirs - mine) / 2` from the same two vectors, decoded from what was sent, and the same
scale s (1 unless the exchange is clipped). IEEE subtraction is antisymmetric, halving is exact and rounding is
symmetric, so the two deltas are exact negatives (invariant 1).

`ChunkAverager` does this. `Undo` keeps what is needed to revert one averaged chunk, and `OwnBufferSpans` locates the
buffers that are not averaged.
"""

from __future__ import annotations

import enum
import hashlib
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from adpsgd_node.codecs import ChunkCode
from adpsgd_node.codecs.checksum import Checksum
from adpsgd_node.codecs.modulo import Modulo
from adpsgd_node.core.exchange.chunk_check import NormJump, Norms
from adpsgd_node.core.exchange.encoding import ChunkDistances
from adpsgd_node.core.exchange.frame import OWN_BYTES
from adpsgd_node.core.exchange.pieces import Span, spans_of
from adpsgd_node.core.exchange.quarantine import Offence, OffenceKind
from adpsgd_node.daemon.gain.outer_momentum import OuterMomentum
from adpsgd_node.daemon.gain.own_change import OwnChange
from adpsgd_node.kernels.kernels import Buffer
from adpsgd_node.model_buffer import Layout, ModelBuffer
from adpsgd_node.model_buffer.base import Vector
from adpsgd_node.wire.chunk import ChunkBuffer

NormCheck = Callable[[Norms], NormJump | float]
"""Checks the norms of a chunk before it is applied; returns the scale to apply, or the reason to refuse the chunk."""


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
    largest: float = 0.0
    """The largest difference between two values, before averaging."""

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


def accept_whole(norms: Norms) -> float:
    """Return 1, to apply the full delta whatever the norms."""
    del norms
    return 1.0


class ChunkAverager:
    """Averages the chunks of one node's model buffer. Each `index` is that of a chunk or of a piece in `spans`."""

    def __init__(self, model_buffer: ModelBuffer, own: Sequence[int] = ()) -> None:
        """own: positions of the buffers that each node keeps to itself."""
        self.spans = spans_of(model_buffer.layout.chunks)
        self.pieces = len(self.spans) - len(model_buffer.layout.chunks)
        """Number of pieces into which the model is cut for a slow link; 0: it has enough chunks."""
        self.own = OwnBufferSpans(model_buffer.layout, own)
        self.own_change = OwnChange(model_buffer)
        self.outer_momentum = OuterMomentum(model_buffer)
        self.averaged = 0
        """Number of chunks that were averaged so far."""
        self.frozen = False
        """Average the parameters as the trainer last published them, without other exchanges since then (D-PSGD)."""
        self.distances = ChunkDistances(len(self.spans))
        """How far apart each chunk was at earlier exchanges, which determines its quantization."""
        self.model_buffer = model_buffer
        largest = max(stop - start for start, stop in model_buffer.layout.chunks)
        self._view = np.empty(largest, np.float32)

    def elements(self, index: int) -> int:
        """Return the number of values in a chunk."""
        return self.spans[index].elements

    def view(self, index: int) -> NDArray[np.float32]:
        """Return the chunk's present parameters: float32 [elements], valid until the next call."""
        chunk, start, stop = self.spans[index]
        return (self.model_buffer.live_chunk(chunk) if self.frozen else self._read(chunk))[start:stop]

    def _read(self, chunk: int) -> Vector:
        return self.model_buffer.read_view(chunk, self._view[: self.elements(chunk)])

    def exchanged(self, index: int, *, without_own: bool) -> NDArray[np.float32]:
        """Return the chunk's present parameters as `view` does.

        without_own: with zeros for the buffers that each node keeps to itself.
        """
        chunk, start, stop = self.spans[index]
        if not (without_own and self.own.lie_in(chunk)):
            return self.view(index)
        values = self._view[: self.elements(chunk)]
        np.copyto(values, self.view(chunk))
        self.own.clear(chunk, values)
        return values[start:stop]

    def outer_step(self, index: int) -> None:
        """Make the chunk's outer step, if one is due. Call this just before the chunk's `snapshot` for an exchange."""
        span = self.spans[index]
        if (delta := self.outer_momentum.next_step(span, lambda: self._read(span.chunk))) is not None:
            self._add(span.chunk, _within(span, lambda received: np.add(received, delta, out=received)))

    def replace_published(self, chunk: int, values: Vector) -> None:
        """Call `ModelBuffer.replace_published`. Its delta leaves the view as it is, so outer momentum goes on."""
        self.model_buffer.replace_published(chunk, values)
        self.outer_momentum.exchanged(chunk, lambda _: None)

    def show(self, chunk: int, values: Vector) -> None:
        """Like `replace_published`, but leave the buffers that each node keeps to itself as they are."""
        if self.own.lie_in(chunk):
            values = values.copy()  # other nodes may still be getting this chunk
            for place in self.own.places(chunk):
                values[place] = self.model_buffer.live_chunk(chunk)[place]
        self.replace_published(chunk, values)

    def snapshot(self, index: int, code: ChunkCode, *, without_own: bool = False) -> ChunkBuffer:
        """Encode the chunk's present parameters directly into the memory of a message.

        without_own: write zeros for the buffers that each node keeps to itself.
        """
        buffer = ChunkBuffer(code.encoded_bytes(self.elements(index)))
        is_piece = index != self.spans[index].chunk
        if self.frozen or is_piece or not code.is_native_fp32 or (without_own and self.own.lie_in(index)):
            code.encode(self.exchanged(index, without_own=without_own), buffer.payload)
            return buffer
        # fp32 needs no encoding, so the model buffer is read into the message itself.
        values = buffer.payload.view(np.float32)
        if (view := self.model_buffer.read_view(index, values)) is not values:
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
        self.distances.compared(index, largest, norm, code.grid if isinstance(code, Modulo) else None)
        self._move(code, index, theirs, mine, 0.5 * verdict)
        self.averaged += 1
        return Averaged(distance_squared, norm_squared, verdict, code.is_native_fp32, largest)

    def revert(self, code: ChunkCode, index: int, theirs: Buffer, mine: Buffer, scale: float = 1.0) -> None:
        """Undo an `apply` with the same arguments and `scale`."""
        self._move(code, index, theirs, mine, -0.5 * scale)

    def _move(self, code: ChunkCode, index: int, theirs: Buffer, mine: Buffer, factor: float) -> None:
        """Add `(theirs - mine) * factor` to the chunk."""
        if isinstance(code, Checksum):  # a delta of zeros would cost the trainer time, and the model buffer memory
            return
        span = self.spans[index]
        add = _within(span, lambda vector: code.move(vector, theirs, mine, factor))
        self.outer_momentum.exchanged(span.chunk, add)
        self._add(span.chunk, add)

    def _add(self, chunk: int, add: Callable[[Vector], object]) -> None:
        """Add a delta to a whole chunk, and keep it out of the node's own change."""
        self.model_buffer.add_delta_in_place(chunk, self.own_change.watching(chunk, add))


def _within(span: Span, add: Callable[[Vector], object]) -> Callable[[Vector], object]:
    """Turn a function that adds a delta to the values of a span into one that takes the span's whole chunk."""
    return lambda chunk: add(chunk[span.start : span.stop])


class OwnBufferSpans:
    """Locates, in the model buffer, the module buffers that each node keeps to itself.

    Messages to peers have zeros in their place.
    """

    def __init__(self, layout: Layout, ordinals: Sequence[int] = ()) -> None:
        """ordinals: positions of these buffers in the layout."""
        self.ordinals = ordinals
        names = "\0".join(layout.placements[ordinal].spec.name for ordinal in sorted(ordinals))
        self.digest = hashlib.blake2b(names.encode(), digest_size=OWN_BYTES).digest() if ordinals else b""
        """Digest of their names, to check that both sides leave out the same buffers. Empty: there are none."""
        self._places: dict[int, list[slice]] = {}
        """The elements of each chunk that belong to these buffers, by the chunk's index."""
        chosen = set(ordinals)
        for chunk, parts in enumerate(layout.parts() if chosen else ()):
            places = [slice(part.at, part.at + part.last - part.first) for part in parts if part.ordinal in chosen]
            if places:
                self._places[chunk] = places

    def lie_in(self, chunk: int) -> bool:
        """Return whether a part of these buffers lies in the chunk."""
        return chunk in self._places

    def places(self, chunk: int) -> Sequence[slice]:
        """Return the elements of the chunk that belong to these buffers."""
        return self._places.get(chunk, ())

    def clear(self, chunk: int, values: Vector) -> None:
        """Set these buffers to zero in `values`, a copy of the chunk."""
        for place in self.places(chunk):
            values[place] = 0.0


@dataclass(frozen=True, slots=True)
class Undo:
    """The two encoded vectors of one averaged chunk and their scale: enough to recompute its delta exactly."""

    chunk: int
    """Index in the model; the journal uses the index in the exchange."""
    code: ChunkCode
    theirs: Buffer
    mine: Buffer
    scale: float = 1.0
