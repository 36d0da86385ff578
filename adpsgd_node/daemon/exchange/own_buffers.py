"""Locate, in the model buffer, the buffers that each node keeps to itself: messages to peers have zeros in their place."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence

from adpsgd_node.core.exchange.frame import OWN_BYTES
from adpsgd_node.model_buffer import Layout
from adpsgd_node.model_buffer.base import Vector


class OwnBufferSpans:
    """The places in the model buffer of the buffers that each node keeps to itself."""

    def __init__(self, layout: Layout, ordinals: Sequence[int] = ()) -> None:
        """ordinals: positions of these buffers in the layout."""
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
