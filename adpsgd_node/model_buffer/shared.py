"""The model buffer that contains the trainer's parameters themselves, for fp32 models on the CPU.

    array     written by
    live      trainer     the parameters
    inbox     daemon      running sum of all exchange deltas
    folded    trainer     the part of `received` that `live` already contains
    version   daemon      per chunk, raised after each write to `received`
    view = live + (inbox - folded)

`received` only grows, and would lose precision. It and `applied` therefore exist twice, as double buffers. Once a chunk of
`received` is much larger than `live`, the daemon rebases the chunk: it sets the other buffer of `received` to zero and writes
only there. Until the trainer follows, view = live + (old inbox - folded) + new inbox. The trainer folds the rest of the
old buffer; then one byte store switches it to the new buffer, and to the other buffer of `applied`, which holds zeros.
Memory pages of unused buffers are released, so the model buffer takes 12 bytes per parameter.

Fold: add the deltas that exchanges brought from `received` to `live`, safely even if the trainer is killed meanwhile.

For each block of a changed chunk: `t = received; live += t - applied; applied = t`. A process killed between the two stores
would apply the delta twice or lose it, so both results are first written to a redo log in the model buffer, and one word
commits it. The next trainer of this model buffer repeats a committed block (its `recover`); copying it twice is harmless.

For a chunk that the daemon has rebased (see `shared`), the rest of the old `received` is folded first, as it no longer
changes. The new `received` then needs a `applied` of zeros, which the other buffer of `applied` holds: one byte store
switches both.
"""

from __future__ import annotations

import mmap
from collections.abc import Callable, Mapping

import numpy as np
import numpy.typing as npt

from adpsgd_node.kernels import kernels
from adpsgd_node.kernels.by_numpy import apply_redo_log
from adpsgd_node.model_buffer.base import BLOCK_ELEMENTS, ModelBuffer, Vector
from adpsgd_node.model_buffer.layout import ELEMENT_BYTES, Layout

APPLIED_BUFFER = 1
RECEIVED_BUFFER = 2
"""Bits of `buffers[chunk]`: set if the second buffer of `applied` is the published one, and if `applied` refers to the
second buffer of `received`."""

REBASE_NORM_RATIO = 256.0
"""A chunk of `received` is rebased once its norm is this many times that of `live`; 16 of fp32's 24 bits are left then."""

REBASE_CHECK_WRITES = 256
"""Writes to a chunk of `received` between two checks of its norm. A delta is rarely larger than the parameters, so until
the next check the norm grows by at most `REBASE_NORM_RATIO` times that of `live`."""

MAX_VIEW_READS = 2
"""Most attempts to read a view. A second one is needed if the trainer completes a rebase meanwhile; the daemon, which
is reading, cannot start another."""


class SharedModelBuffer(ModelBuffer):
    """One process's mapping of such a model buffer."""

    KIND = 3

    @classmethod
    def sizes(cls, layout: Layout) -> dict[str, int]:
        chunks, vector = len(layout.chunks), layout.elements * ELEMENT_BYTES
        return {
            "version": 8 * chunks,
            "applied_version": 8 * chunks,
            "buffers": chunks,
            "received_buffer": chunks,
            "redo": 2 * BLOCK_ELEMENTS * ELEMENT_BYTES,
            "live": vector,
            "received": vector,
            "applied": vector,
            "applied_back": vector,
            "received_back": vector,
        }

    def _map(self, offsets: Mapping[str, int]) -> None:
        """Create the arrays over the memory at these offsets. `applied` and `received` have two buffers each."""
        self.rebase_norm_ratio = REBASE_NORM_RATIO
        """Ratio of the norms of `received` and `live` above which a chunk is rebased; infinity: only on request."""
        count, chunks = self.layout.elements, len(self.layout.chunks)
        self.version: npt.NDArray[np.uint64] = self._array(offsets["version"], np.uint64, chunks)
        self.applied_version: npt.NDArray[np.uint64] = self._array(offsets["applied_version"], np.uint64, chunks)
        self.buffers: npt.NDArray[np.uint8] = self._array(offsets["buffers"], np.uint8, chunks)
        self.received_buffer: npt.NDArray[np.uint8] = self._array(offsets["received_buffer"], np.uint8, chunks)
        """The buffer of `received` that the daemon writes to, 0 or 1; set only by the daemon."""
        self.redo: Vector = self._array(offsets["redo"], np.float32, 2 * BLOCK_ELEMENTS).reshape(2, BLOCK_ELEMENTS)
        """Redo log of a fold: the new `live` and the new `applied` of one block."""
        self.live = self._array(offsets["live"], np.float32, count)
        self.applied_buffers: tuple[Vector, Vector] = (
            self._array(offsets["applied"], np.float32, count),
            self._array(offsets["applied_back"], np.float32, count),
        )
        self.received_buffers: tuple[Vector, Vector] = (
            self._array(offsets["received"], np.float32, count),
            self._array(offsets["received_back"], np.float32, count),
        )
        # By value of `buffers[chunk]`: the buffers of `received` and `applied` that the trainer uses for such a chunk.
        self._published: list[tuple[Vector, Vector]] = [
            (self.received_buffers[bits >> 1], self.applied_buffers[bits & 1])
            for bits in range(APPLIED_BUFFER + RECEIVED_BUFFER + 1)
        ]
        # The same memory as memoryviews, for single values: numpy takes three times as long for them.
        self._versions, self._applied_versions = self.version.data, self.applied_version.data
        self._published_buffers, self._received_buffers = self.buffers.data, self.received_buffer.data
        self._rebased_chunks: set[int] = set()
        """Chunks being rebased, until the memory pages of their old `received` are released."""
        self.applied = self.applied_buffers[0]
        self.received = self.received_buffers[0]
        """The first buffers of both arrays; the only ones in use until a chunk is rebased."""

    def has_pending(self, chunk: int) -> bool:
        return self._versions[chunk] != self._applied_versions[chunk]

    def pending_count(self) -> int:
        return int(np.count_nonzero(self.version != self.applied_version))

    def rebasing(self, chunk: int) -> bool:
        """Return whether the daemon has started to rebase this chunk and the trainer has not followed yet."""
        return bool(self._published_buffers[chunk] & RECEIVED_BUFFER) != bool(self._received_buffers[chunk])

    def published(self, chunk: int) -> tuple[Vector, Vector]:
        """Return `received` and `applied` as whole vectors: of each, the one of two buffers that this chunk uses."""
        return self._published[self._published_buffers[chunk]]

    def live_chunk(self, chunk: int) -> Vector:
        start, stop = self.layout.chunks[chunk]
        return self.live[start:stop]

    def applied_chunk(self, chunk: int) -> Vector:
        """Return one chunk of `applied`, from the buffer that is in use for it."""
        start, stop = self.layout.chunks[chunk]
        return self.published(chunk)[1][start:stop]

    def release_pages(self, vector: Vector, chunk: int) -> None:
        """Release the memory pages of a chunk in an unused buffer (`vector`), which then reads as zeros.

        Pages shared with other chunks are kept.
        """
        start, stop = self.layout.chunks[chunk]
        base = vector.ctypes.data - self._memory.ctypes.data
        first = -(-(base + ELEMENT_BYTES * start) // mmap.PAGESIZE) * mmap.PAGESIZE
        last = (base + ELEMENT_BYTES * stop) // mmap.PAGESIZE * mmap.PAGESIZE
        if first < last:
            try:
                self._mapping.madvise(mmap.MADV_REMOVE, first, last - first)
            except OSError:  # gVisor lacks this advice, and locked pages refuse it: the memory stays in use
                self._memory[first:last] = 0

    def read_view(self, chunk: int, scratch: Vector) -> Vector:
        """Return a chunk's parameters with all deltas: a part of `live`, or `scratch` if some are not folded yet."""
        if not self.has_pending(chunk):
            return self.live_chunk(chunk)
        start, stop = self.layout.chunks[chunk]
        view = scratch if len(scratch) == stop - start else scratch[: stop - start]
        for _ in range(MAX_VIEW_READS):
            # which of two buffers the trainer uses of `received` and `applied`, and to which `received` the daemon writes
            buffers, newest = self._published_buffers[chunk], self._received_buffers[chunk]
            rebasing = bool(buffers & RECEIVED_BUFFER) != bool(newest)
            self._fill_view(view, start, buffers, self.received_buffers[newest] if rebasing else None)
            # An ordinary concurrent write changes the view by a delta, which is harmless. If `applied` became zeros
            # meanwhile, the view is wrong by the whole inbox, and is read again.
            if not rebasing or not (buffers ^ self._published_buffers[chunk]) & (APPLIED_BUFFER | RECEIVED_BUFFER):
                break
        return view

    def read_at(self, chunk: int, offsets: npt.NDArray[np.intp]) -> Vector:
        at, (received, applied) = self.layout.chunks[chunk][0] + offsets, self.published(chunk)
        values: Vector = self.live[at] + (received[at] - applied[at])
        return values + self.received_buffers[self._received_buffers[chunk]][at] if self.rebasing(chunk) else values

    def add_delta_in_place(self, chunk: int, add: Callable[[Vector], object]) -> None:
        """Call `add` with a chunk's part of `received`: it must add a delta in place. Then begin a new sum if needed."""
        start, stop = self.layout.chunks[chunk]
        received = self.received_buffers[self._received_buffers[chunk]][start:stop]
        add(received)
        version = self._versions[chunk] + 1
        self._versions[chunk] = version  # after the data: a trainer that sees the version sees the delta
        if chunk in self._rebased_chunks and not self.rebasing(chunk):  # the trainer no longer uses the old `received`
            self._rebased_chunks.remove(chunk)
            self.release_pages(self.received_buffers[1 - int(self.received_buffer[chunk])], chunk)
        if version % REBASE_CHECK_WRITES == 0 and not self.rebasing(chunk):
            live = self.live_chunk(chunk)
            if float(np.dot(received, received)) > self.rebase_norm_ratio**2 * float(np.dot(live, live)):
                self.rebase(chunk)

    def recover(self) -> None:
        """Repair a model buffer whose trainer has ended: repeat a committed block, and use the first buffer of `applied` again.

        The buffer of `received` that `applied` refers to does not change.
        """
        committed = self.header.redo_commit
        if committed:
            start = committed - 1  # index of the block's first element
            chunk = next(n for n, (first, end) in enumerate(self.layout.chunks) if first <= start < end)
            stop = min(start + self.header.redo_elements, self.layout.chunks[chunk][1])
            new_live, new_applied = self.redo[:, : stop - start]
            _, applied = self.published(chunk)
            apply_redo_log(self.live[start:stop], applied[start:stop], new_live, new_applied)
            self.header.redo_commit = 0
        for chunk in map(int, np.flatnonzero(self.buffers & APPLIED_BUFFER)):
            start, stop = self.layout.chunks[chunk]
            self.applied[start:stop] = self.applied_chunk(chunk)
            self.buffers[chunk] &= np.uint8(RECEIVED_BUFFER)
            self.release_pages(self.applied_buffers[1], chunk)

    def reclaim_deltas(self) -> None:
        """Do nothing: the trainer folds in place, so no deltas are handed to it."""

    def rebase(self, chunk: int) -> bool:
        """Start collecting a chunk's deltas from zero in the other buffer (buffer) of `received` (daemon only).

        Returns False if an earlier rebase of the chunk is not complete.
        """
        if self.rebasing(chunk):
            return False
        start, stop = self.layout.chunks[chunk]
        other = 1 - int(self.received_buffer[chunk])
        self.received_buffers[other][start:stop] = 0  # the trainer no longer reads it: it uses the current buffer
        self.received_buffer[chunk] = other
        self._rebased_chunks.add(chunk)
        self.version[chunk] += np.uint64(1)  # makes the trainer follow, even if no delta comes
        return True

    def _fill_view(self, view: Vector, start: int, buffers: int, newest: Vector | None) -> None:
        """Fill `view` with the parameters from element `start` on: live + (inbox - folded) + newest.

        buffers: which buffers of `received` and `applied` to use. newest: the new `received` of a chunk that is being rebased;
        None: there is only one.
        """
        block, (received, applied) = slice(start, start + len(view)), self._published[buffers]
        kernels.fill_view(
            view, self.live[block], received[block], applied[block], None if newest is None else newest[block]
        )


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
