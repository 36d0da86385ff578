"""Fold: add the deltas that exchanges brought from `inbox` to `live`, safely even if the trainer is killed meanwhile.

For each block of a changed chunk: `t = inbox; live += t - folded; folded = t`. A process killed between the two stores
would apply the delta twice or lose it, so both results are first written to a redo log in the plane, and one word
commits it. The next trainer of this plane repeats a committed block (its `recover`); copying it twice is harmless.

For a chunk that the daemon has rebased (see `shared`), the rest of the old `inbox` is folded first, as it no longer
changes. The new `inbox` then needs a `folded` of zeros, which the other buffer of `folded` holds: one byte store
switches both.
"""

from __future__ import annotations

import numpy as np

from adpsgd_node.kernels import kernels
from adpsgd_node.plane.format import BLOCK_ELEMENTS
from adpsgd_node.plane.shared import FOLDED_BUFFER, INBOX_BUFFER, SharedPlane


class Fold:
    """Adds deltas to `live` in place, where the trainer's parameters are."""

    def __init__(self, plane: SharedPlane) -> None:
        self._plane = plane
        self._redo = plane.redo[:, : min(BLOCK_ELEMENTS, kernels.fold_elements)]
        self._commit = plane.header.fold_word

    def fold(self, force: bool = False) -> int:
        """Fold every chunk whose version has changed, or all with `force`. Returns the number of chunks.

        The version is read before the data: a delta that arrives meanwhile raises it again and is folded next time.
        """
        plane = self._plane
        if plane.header.fold_commit:  # an exception (Ctrl-C) ended the last fold early, and the caller continued
            plane.recover()
        plane.header.fold_elements = self._redo.shape[1]
        if force:
            changed = np.arange(len(plane.layout.chunks))
        else:
            changed = np.flatnonzero(plane.version != plane.folded_version)
        for chunk in changed:
            self._fold_chunk(int(chunk))
        return len(changed)

    def _fold_chunk(self, chunk: int) -> None:
        """Add a chunk's new deltas to `live`. If the daemon has begun a new `inbox` for it, fold both."""
        plane = self._plane
        version = plane.version[chunk]
        if plane.rebasing(chunk):
            self._fold_inbox(chunk)
            self._switch_inbox(chunk)
        self._fold_inbox(chunk)
        plane.folded_version[chunk] = version

    def _fold_inbox(self, chunk: int) -> None:
        """Add to `live` the deltas of a chunk that `inbox` has and `folded` lacks."""
        plane = self._plane
        start, stop = plane.layout.chunks[chunk]
        inbox, folded = plane.published(chunk)  # the buffers in use; they change between folds, not within one
        kernels.fold(plane.live[start:stop], inbox[start:stop], folded[start:stop], self._redo, self._commit, start)

    def _switch_inbox(self, chunk: int) -> None:
        """Switch a chunk to its new `inbox`, once the old one is folded completely, with one byte store.

        `inbox` and `folded` each have two buffers, called buffers. The other buffer of `folded` is set to zeros first,
        as nothing of the new `inbox` is folded yet.
        """
        plane = self._plane
        start, stop = plane.layout.chunks[chunk]
        published_buffer = 1 if plane.buffers[chunk] & FOLDED_BUFFER else 0
        plane.folded_buffers[1 - published_buffer][start:stop] = 0
        plane.buffers[chunk] ^= np.uint8(FOLDED_BUFFER | INBOX_BUFFER)
        plane.release_pages(plane.folded_buffers[published_buffer], chunk)
