"""Choose how a node encodes each chunk that it sends up the tree of an agreement (`codecs/near.py`)."""

from __future__ import annotations

import math
import time

from adpsgd_node.codecs.near import Encoded, NearCode
from adpsgd_node.core.exchange.encoding import SMALL_ELEMENTS
from adpsgd_node.core.tensor import Segment
from adpsgd_node.daemon.exchange.chunk_averager import ChunkAverager
from adpsgd_node.model_buffer import Layout
from adpsgd_node.model_buffer.base import Vector
from adpsgd_node.model_buffer.layout import Part

SMALL_TENSOR_ELEMENTS = 1 << 15
"""A tensor with fewer elements is never rounded. Nor is a buffer."""
ROOM = 4.0
"""The codes allow for so many times the largest difference that the node's exchanges have found in a chunk."""
CODINGS = 3
"""An agreement takes the root about so many times as long as it takes to encode and decode the model once."""
FINAL_UNIT = 2.0**-20
"""The unit of the final model, as a part of a chunk's largest value. Models that are too far apart for it send fp32."""


class ChunkCodes:
    """The codes of one node's chunks in one agreement."""

    def __init__(self, averager: ChunkAverager, *, is_exact: bool, is_final: bool = False) -> None:
        """is_exact: send all values in fp32. is_final: the final averaging has brought the models close."""
        layout, distances = averager.model_buffer.layout, averager.distances
        self.is_final = is_final
        self._model_buffer = averager.model_buffer
        self.codes = [
            NearCode(stop - start, _small_parts(layout, parts))
            for (start, stop), parts in zip(layout.chunks, layout.parts(), strict=True)
        ]
        self._reach = [0.0] * len(layout.chunks)
        """How far a peer's values may be from this node's. 0: they are equal; infinite: that is not known."""
        for span, largest in zip(averager.spans, distances.largest, strict=True):
            self._reach[span.chunk] = max(self._reach[span.chunk], ROOM * largest)
        for chunk, reach in enumerate(self._reach):
            is_known = reach or (distances.have_differed and chunk in distances.idle)
            is_large = layout.elements > SMALL_ELEMENTS and layout.segment(chunk) is Segment.PARAMETERS
            if is_exact or not (is_known and is_large):
                self._reach[chunk] = math.inf

    @property
    def expected_bytes(self) -> int:
        """The size of the model on one link, if the nodes are as close as at their exchanges."""
        return sum(
            code.codes_bytes if code.may_round and math.isfinite(reach) else code.values_bytes
            for code, reach in zip(self.codes, self._reach, strict=True)
            if reach
        )

    def processor_s(self) -> float:
        """Estimate the processor's time for all codes, by timing one chunk."""
        rounded = [
            chunk for chunk, code in enumerate(self.codes) if code.may_round and 0 < self._reach[chunk] < math.inf
        ]
        if not rounded:
            return 0.0
        values, began = self._model_buffer.live_chunk(rounded[0]), time.thread_time()
        self.codes[rounded[0]].decode(self.encode(rounded[0], values)[0], values)
        return CODINGS * len(rounded) * (time.thread_time() - began)

    def may_round(self, chunk: int) -> bool:
        return math.isfinite(self._reach[chunk])

    def encode(self, chunk: int, values: Vector) -> tuple[Encoded, float]:
        """Return a chunk for this node's parent, and its largest rounding."""
        if self.is_final and 0 < self._reach[chunk] < math.inf:
            return self.codes[chunk].encode(values, 0.0, FINAL_UNIT)
        return self.codes[chunk].encode(values, self._reach[chunk])


def _small_parts(layout: Layout, parts: list[Part]) -> list[slice]:
    return [
        slice(part.at, part.at + part.last - part.first)
        for part in parts
        if layout.placements[part.ordinal].spec.elements < SMALL_TENSOR_ELEMENTS
    ]
