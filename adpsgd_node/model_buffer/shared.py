"""Keep an fp32 model on the CPU in the model buffer itself, and apply the deltas of exchanges to it in place.

    array      written by
    live       trainer     the parameters
    received   daemon      running sum of all deltas of exchanges
    applied    trainer     the part of `received` that `live` already contains
    version    daemon      per chunk, incremented after each write to `received`

The *view*, which is the model with all deltas, is `live + (received - applied)`. The trainer moves that difference into
`live` with a `DeltaApplier`, which is safe even if the trainer is killed meanwhile.

`received` only accumulates, and would lose precision. So `received` and `applied` each have two buffers. Once a chunk
of `received` is much larger than `live`, the chunk is *rebased*:

- The daemon zeroes the chunk in the other buffer of `received`, and writes further deltas only there. Until the trainer
  follows, the view is `live + (old received - applied) + new received`.
- The trainer applies the rest of the old `received`, which has stopped changing. The new `received` needs an `applied`
  of zeros, so the trainer zeroes the chunk in the other buffer of `applied`. One byte store then switches the trainer
  to the other buffers of both arrays.

The memory pages of unused buffers are released, so the model buffer takes 12 bytes per parameter.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

import numpy as np
import numpy.typing as npt

from adpsgd_node.kernels import kernels
from adpsgd_node.kernels.by_numpy import apply_redo_log
from adpsgd_node.model_buffer.base import BLOCK_ELEMENTS, ModelBuffer, Vector
from adpsgd_node.model_buffer.layout import ELEMENT_BYTES, Layout
from adpsgd_node.model_buffer.ordering import ordered

APPLIED_BUFFER = 1
"""Bit of `buffers[chunk]` that is set if the trainer uses the second buffer of `applied` for the chunk."""
RECEIVED_BUFFER = 2
"""Bit of `buffers[chunk]` that is set if the trainer uses the second buffer of `received` for the chunk."""

REBASE_NORM_RATIO = 256.0
"""A chunk of `received` is rebased once its norm is this many times the norm of `live`. At this ratio, 16 of the 24
bits of fp32 are left for values of the size of the parameters."""

REBASE_CHECK_WRITES = 256
"""Number of writes to a chunk of `received` between two checks of its norm. A delta is rarely larger than the
parameters, so until the next check the norm grows by at most `REBASE_NORM_RATIO` times the norm of `live`."""

MAX_VIEW_READS = 2
"""Most attempts to read a view. A second attempt is needed if the trainer completes a rebase during the first. A third
is never needed, because only the daemon starts a rebase, and the daemon is busy reading."""


class SharedModelBuffer(ModelBuffer):
    """One process's mapping of a model buffer whose `live` array is the memory of the trainer's parameters."""

    KIND = 4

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
            "replacement": vector,
        }

    def _map(self, offsets: Mapping[str, int]) -> None:
        """Create the arrays over the memory at these offsets. `applied` and `received` have two buffers each."""
        self.rebase_norm_ratio = REBASE_NORM_RATIO
        """Ratio of the norms of `received` and `live` above which a chunk is rebased. With infinity, only a call of
        `rebase` does so."""
        count, chunks = self.layout.elements, len(self.layout.chunks)
        self.version: npt.NDArray[np.uint64] = ordered(self._array(offsets["version"], np.uint64, chunks))
        self.applied_version: npt.NDArray[np.uint64] = ordered(
            self._array(offsets["applied_version"], np.uint64, chunks)
        )
        """Per chunk, the `version` up to which the trainer has applied the deltas."""
        self.buffers: npt.NDArray[np.uint8] = ordered(self._array(offsets["buffers"], np.uint8, chunks))
        """Per chunk, which buffers the trainer uses, as the bits `APPLIED_BUFFER` and `RECEIVED_BUFFER`."""
        self.received_buffer: npt.NDArray[np.uint8] = ordered(self._array(offsets["received_buffer"], np.uint8, chunks))
        """Per chunk, the buffer of `received` to which the daemon writes: 0 or 1. Only the daemon sets it."""
        self.redo: Vector = self._array(offsets["redo"], np.float32, 2 * BLOCK_ELEMENTS).reshape(2, BLOCK_ELEMENTS)
        """The redo log of `DeltaApplier`: one row for the new `live` of a block, and one for its new `applied`."""
        self.live = self._array(offsets["live"], np.float32, count)
        self.applied_buffers: tuple[Vector, Vector] = (
            self._array(offsets["applied"], np.float32, count),
            self._array(offsets["applied_back"], np.float32, count),
        )
        self.received_buffers: tuple[Vector, Vector] = (
            self._array(offsets["received"], np.float32, count),
            self._array(offsets["received_back"], np.float32, count),
        )
        # For each value of `buffers[chunk]`, the buffers of `received` and `applied` that the trainer uses.
        self._published: list[tuple[Vector, Vector]] = [
            (self.received_buffers[bits >> 1], self.applied_buffers[bits & 1])
            for bits in range(APPLIED_BUFFER + RECEIVED_BUFFER + 1)
        ]
        # The same memory as memoryviews, for single values: numpy takes three times as long for them.
        self._versions, self._applied_versions = ordered(self.version.data), ordered(self.applied_version.data)
        self._published_buffers, self._received_buffers = ordered(self.buffers.data), ordered(self.received_buffer.data)
        self._rebased_chunks: set[int] = set()
        """Chunks being rebased, until the memory pages of their old `received` are released."""
        self.applied = self.applied_buffers[0]
        """The first buffer of `applied`, which is the only one in use until a chunk is rebased."""
        self.received = self.received_buffers[0]
        """The first buffer of `received`, which is the only one in use until a chunk is rebased."""

    def has_pending(self, chunk: int) -> bool:
        return self._versions[chunk] != self._applied_versions[chunk]

    def pending_count(self) -> int:
        return int(np.count_nonzero(self.version != self.applied_version))

    def rebasing(self, chunk: int) -> bool:
        """Return whether the daemon has started to rebase this chunk and the trainer has not followed yet."""
        return bool(self._published_buffers[chunk] & RECEIVED_BUFFER) != bool(self._received_buffers[chunk])

    def published(self, chunk: int) -> tuple[Vector, Vector]:
        """Return the buffers of `received` and `applied` that the trainer uses for this chunk, as whole vectors."""
        return self._published[self._published_buffers[chunk]]

    def live_chunk(self, chunk: int) -> Vector:
        start, stop = self.layout.chunks[chunk]
        return self.live[start:stop]

    def applied_chunk(self, chunk: int) -> Vector:
        """Return one chunk of `applied`, from the buffer that is in use for that chunk."""
        start, stop = self.layout.chunks[chunk]
        return self.published(chunk)[1][start:stop]

    def read_view(self, chunk: int, scratch: Vector) -> Vector:
        """Return a chunk's parameters with all deltas: a part of `live`, or of `scratch` if deltas are pending."""
        if not self.has_pending(chunk):
            return self.live_chunk(chunk)
        start, stop = self.layout.chunks[chunk]
        view = scratch if len(scratch) == stop - start else scratch[: stop - start]
        for _ in range(MAX_VIEW_READS):
            # The buffers that the trainer uses, and the buffer of `received` to which the daemon writes.
            buffers, newest = self._published_buffers[chunk], self._received_buffers[chunk]
            rebasing = bool(buffers & RECEIVED_BUFFER) != bool(newest)
            self._fill_view(view, start, buffers, self.received_buffers[newest] if rebasing else None)
            # An ordinary concurrent write changes the view by a delta, which is harmless. But if the trainer completed
            # a rebase meanwhile, `applied` became zeros: the view is wrong by all of `received`, and is read again.
            if not rebasing or not (buffers ^ self._published_buffers[chunk]) & (APPLIED_BUFFER | RECEIVED_BUFFER):
                break
        return view

    def read_at(self, chunk: int, offsets: npt.NDArray[np.intp]) -> Vector:
        at, (received, applied) = self.layout.chunks[chunk][0] + offsets, self.published(chunk)
        if not self.has_pending(chunk):
            return self.live[at]
        values: Vector = self.live[at] + (received[at] - applied[at])
        return values + self.received_buffers[self._received_buffers[chunk]][at] if self.rebasing(chunk) else values

    def add_delta_in_place(self, chunk: int, add: Callable[[Vector], object]) -> None:
        """Call `add` with a chunk's part of `received`, to which it must add a delta in place; rebase if needed."""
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
        """Repair the model buffer after its trainer has ended.

        This repeats a block that is committed in the redo log, and moves all chunks of `applied` back to its first
        buffer. Each chunk keeps its buffer of `received`.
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
        """Do nothing: the trainer applies deltas straight from `received`, so none are handed to it."""

    def rebase(self, chunk: int) -> bool:
        """Start to sum a chunk's deltas from zero, in the other buffer of `received` (daemon only).

        Returns False, and does nothing, if an earlier rebase of the chunk is not complete.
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
        """Fill `view` with `live + (received - applied) + newest`, from element `start` on.

        buffers: the value of `buffers[chunk]`, which selects the buffers of `received` and `applied`.
        newest: the new `received` of a chunk that is being rebased; None for any other chunk.
        """
        block, (received, applied) = slice(start, start + len(view)), self._published[buffers]
        kernels.fill_view(
            view, self.live[block], received[block], applied[block], None if newest is None else newest[block]
        )


class DeltaApplier:
    """Adds pending deltas to the trainer's parameters in `live`, safely even if the trainer is killed meanwhile.

    For each block of a changed chunk, it computes `t = received; live += t - applied; applied = t`. A process that was
    killed between the two stores would apply the delta twice, or lose it. So both results are first written to a *redo
    log* in the model buffer, and a store of one word commits them. `SharedModelBuffer.recover` repeats a committed
    block; copying the block twice is harmless.
    """

    def __init__(self, model_buffer: SharedModelBuffer) -> None:
        self._model_buffer = model_buffer
        self._redo = model_buffer.redo[:, : min(BLOCK_ELEMENTS, kernels.redo_elements)]
        self._commit = model_buffer.header.redo_commit_word

    def apply_deltas(self, force: bool = False, applied: Callable[[int, Vector], None] | None = None) -> int:
        """Apply the deltas of each chunk whose version has changed, or of all with `force`; return how many chunks.

        A chunk's version is read before its data. So a delta that arrives meanwhile leaves the chunk pending, and is
        applied by the next call.

        applied: called with each chunk and what was added to it, which costs a copy of that chunk.
        """
        model_buffer = self._model_buffer
        if model_buffer.header.redo_commit:  # an exception (Ctrl-C) interrupted the last call
            model_buffer.recover()
        model_buffer.header.redo_elements = self._redo.shape[1]
        if force:
            changed = np.arange(len(model_buffer.layout.chunks))
        else:
            changed = (model_buffer.version != model_buffer.applied_version).nonzero()[0]
        for chunk in map(int, changed):
            before = None if applied is None else model_buffer.live_chunk(chunk).copy()
            self._apply_chunk(chunk)
            if applied is not None and before is not None:
                applied(chunk, model_buffer.live_chunk(chunk) - before)
        return changed.size

    def _apply_chunk(self, chunk: int) -> None:
        """Add a chunk's pending deltas to `live`. During a rebase, apply the old `received` and then the new one."""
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
        # The buffers in use change only between calls of this method, never during a call.
        received, applied = model_buffer.published(chunk)
        kernels.apply_deltas(
            model_buffer.live[start:stop], received[start:stop], applied[start:stop], self._redo, self._commit, start
        )

    def _switch_received(self, chunk: int) -> None:
        """Complete the rebase of a chunk whose old `received` is fully applied.

        The other buffer of `applied` is zeroed first, as nothing of the new `received` is applied yet. One byte store
        then switches both arrays to their other buffers, so a killed trainer cannot leave only one of them switched.
        """
        model_buffer = self._model_buffer
        start, stop = model_buffer.layout.chunks[chunk]
        published_buffer = 1 if model_buffer.buffers[chunk] & APPLIED_BUFFER else 0
        model_buffer.applied_buffers[1 - published_buffer][start:stop] = 0
        model_buffer.buffers[chunk] ^= np.uint8(APPLIED_BUFFER | RECEIVED_BUFFER)
        model_buffer.release_pages(model_buffer.applied_buffers[published_buffer], chunk)
