"""Read a node's parameters from its plane in double precision, to compare them with a ledger."""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from adpsgd_node.plane import Plane, SharedPlane, StagedPlane

__all__ = ["exact_view"]


def exact_view(plane: Plane) -> NDArray[np.float64]:
    """Return what `read_view` returns for all chunks, but without rounding: float64 [elements]."""
    view = plane.live.astype(np.float64)
    for chunk, (start, stop) in enumerate(plane.layout.chunks):
        if isinstance(plane, StagedPlane):
            view[start:stop] += plane.inbox[start:stop]
            for slot in plane.delta_slots(chunk):
                at = slot * plane.longest
                view[start:stop] += plane.deltas[at : at + stop - start]
            continue
        assert isinstance(plane, SharedPlane)
        inbox, folded = (vector[start:stop].astype(np.float64) for vector in plane.published(chunk))
        view[start:stop] += inbox - folded
        if plane.rebasing(chunk):
            view[start:stop] += plane.inbox_buffers[plane.inbox_buffer[chunk]][start:stop]
    return view
