"""Fold: add the deltas that exchanges brought from `received` to `live`, safely even if the trainer is killed meanwhile.

For each block of a changed chunk: `t = received; live += t - applied; applied = t`. A process killed between the two stores
would apply the delta twice or lose it, so both results are first written to a redo log in the model buffer, and one word
commits it. The next trainer of this model buffer repeats a committed block (its `recover`); copying it twice is harmless.

For a chunk that the daemon has rebased (see `shared`), the rest of the old `received` is folded first, as it no longer
changes. The new `received` then needs a `applied` of zeros, which the other buffer of `applied` holds: one byte store
switches both.
"""

from __future__ import annotations

import numpy as np

from adpsgd_node.kernels import kernels
from adpsgd_node.model_buffer.format import BLOCK_ELEMENTS
from adpsgd_node.model_buffer.shared import APPLIED_BUFFER, RECEIVED_BUFFER, SharedModelBuffer


class DeltaApplier:
    """Adds deltas to `live` in place, where the trainer's parameters are."""

    def __init__(self, model_buffer: SharedModelBuffer) -> None:
        self._model_buffer = model_buffer
        self._redo = model_buffer.redo[:, : min(BLOCK_ELEMENTS, kernels.redo_elements)]
        self._commit = model_buffer.header.redo_commit_word

    def apply_deltas(self, force: bool = False) -> int:
        """Fold every chunk whose version has changed, or all with `force`. Returns the number of chunks.

        The version is read before the data: a delta that arrives meanwhile raises it again and is folded next time.
        """
        model_buffer = self._model_buffer
        if model_buffer.header.redo_commit:  # an exception (Ctrl-C) ended the last fold early, and the caller continued
            model_buffer.recover()
        model_buffer.header.redo_elements = self._redo.shape[1]
        if force:
            changed = np.arange(len(model_buffer.layout.chunks))
        else:
            changed = np.flatnonzero(model_buffer.version != model_buffer.applied_version)
        for chunk in changed:
            self._apply_chunk(int(chunk))
        return len(changed)

    def _apply_chunk(self, chunk: int) -> None:
        """Add a chunk's new deltas to `live`. If the daemon has begun a new `received` for it, fold both."""
        model_buffer = self._model_buffer
        version = model_buffer.version[chunk]
        if model_buffer.rebasing(chunk):
            self._apply_received(chunk)
            self._switch_received(chunk)
        self._apply_received(chunk)
        model_buffer.applied_version[chunk] = version

    def _apply_received(self, chunk: int) -> None:
        """Add to `live` the deltas of a chunk that `received` has and `applied` lacks."""
        model_buffer = self._model_buffer
        start, stop = model_buffer.layout.chunks[chunk]
        received, applied = model_buffer.published(
            chunk
        )  # the buffers in use; they change between folds, not within one
        kernels.apply_deltas(
            model_buffer.live[start:stop], received[start:stop], applied[start:stop], self._redo, self._commit, start
        )

    def _switch_received(self, chunk: int) -> None:
        """Switch a chunk to its new `received`, once the old one is folded completely, with one byte store.

        `received` and `applied` each have two buffers, called buffers. The other buffer of `applied` is set to zeros first,
        as nothing of the new `received` is folded yet.
        """
        model_buffer = self._model_buffer
        start, stop = model_buffer.layout.chunks[chunk]
        published_buffer = 1 if model_buffer.buffers[chunk] & APPLIED_BUFFER else 0
        model_buffer.applied_buffers[1 - published_buffer][start:stop] = 0
        model_buffer.buffers[chunk] ^= np.uint8(APPLIED_BUFFER | RECEIVED_BUFFER)
        model_buffer.release_pages(model_buffer.applied_buffers[published_buffer], chunk)
