"""Read a node's parameters from its model buffer in double precision, to compare them with a ledger."""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from adpsgd_node.model_buffer import ModelBuffer, SharedModelBuffer, StagedModelBuffer

__all__ = ["exact_view"]


def exact_view(model_buffer: ModelBuffer) -> NDArray[np.float64]:
    """Return what `read_view` returns for all chunks, but without rounding: float64 [elements]."""
    view = model_buffer.live.astype(np.float64)
    for chunk, (start, stop) in enumerate(model_buffer.layout.chunks):
        if isinstance(model_buffer, StagedModelBuffer):
            view[start:stop] += model_buffer.received[start:stop]
            for slot in model_buffer.delta_slots(chunk):
                at = slot * model_buffer.longest
                view[start:stop] += model_buffer.deltas[at : at + stop - start]
            continue
        assert isinstance(model_buffer, SharedModelBuffer)
        received, applied = (vector[start:stop].astype(np.float64) for vector in model_buffer.published(chunk))
        view[start:stop] += received - applied
        if model_buffer.rebasing(chunk):
            view[start:stop] += model_buffer.received_buffers[model_buffer.received_buffer[chunk]][start:stop]
    return view
