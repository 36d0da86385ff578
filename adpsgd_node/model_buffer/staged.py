"""Keep a copy of a model that cannot lie in the model buffer itself, as it is on a device or has another dtype.

Only the daemon writes the model in the buffer, so the trainer may end at any point. The two processes pass data through
*slots*, each of which has room for one chunk. The daemon *hands out* the deltas of exchanges in slots. The trainer adds
them to its parameters, and *publishes* chunks of its parameters in other slots.

    array      written by
    live       daemon      the parameters as the trainer last published them
    received   daemon      deltas of exchanges that were not handed to the trainer yet
    deltas     daemon      slots with deltas handed to the trainer, each until a published chunk contains it
    updates    trainer     slots with published chunks, until the daemon has copied them to `live`

The *view*, which is the model with all deltas, is `live + received + deltas`.

A node has about two exchanges in each step, so the trainer may have several deltas of a chunk (`MAX_UNDER_WAY`) that no
published chunk contains yet. Further deltas are summed in `received`. A large model has slots for half of its chunks in
each direction, so the model buffer takes 12 bytes per parameter. A small model has more slots (`SMALL_SLOT_BYTES`).

A parameter in bfloat16 or float16 loses a part of each delta to rounding. Its chunk is therefore published as the fp32
sum of parameter and delta. The daemon keeps the rounding error in `received`, and hands it out with the next delta. If
no delta was added, such a chunk is published in its own dtype, in separate slots (`rounded`). As these slots take
memory too, there are slots for only a third of such a model.
"""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import ml_dtypes
import numpy as np
import numpy.typing as npt

from adpsgd_node.model_buffer.base import ModelBuffer, Vector
from adpsgd_node.model_buffer.layout import ELEMENT_BYTES, Layout
from adpsgd_node.model_buffer.ordering import ordered

MAX_UNDER_WAY = 4
"""Most deltas of one chunk that the trainer has at a time. If each delta had to wait until the delta before it was
published, the trainer would compute its next gradients without it, and the model would learn less."""

SLOT_SHARE = 2
"""A large model has one slot in each direction for this many chunks."""

NARROW_SLOT_SHARE = 3
"""Like `SLOT_SHARE`, for a model with tensors of a `NARROW` dtype."""

SMALL_SLOT_BYTES = 32 << 20
"""Memory for the slots of one direction that even a small model gets, up to `MAX_UNDER_WAY` slots for each chunk."""

MAX_SLOT_BYTES = 4 << 30
"""Most memory for the slots of one direction; page-locked if the trainer's device needs that."""

TAKEN_AT_ONCE = 32
"""Most published chunks that are copied to `live` in one turn of the daemon's event loop: 10 ms at 1 MiB each."""

FRESH_STEPS = 2
"""A chunk is recent enough for an exchange if it was published at most this many steps ago."""

AHEAD_BYTES = 64 << 20
"""Most bytes whose publication is requested ahead of the chunk that the daemon reads. Only the chunks that readers
reach within `FRESH_STEPS` at their pace are requested, as later chunks would have to be published again."""

PACE_KEPT = 0.75
"""Factor by which the estimate of the readers' pace, in chunks per step, decays in a step with fewer reads."""

NARROW: dict[str, type[np.generic]] = {"bfloat16": ml_dtypes.bfloat16, "float16": np.float16}
"""Dtypes with less precision than fp32, by name."""


class StagedModelBuffer(ModelBuffer):
    """One process's mapping of a model buffer to and from which the trainer copies chunks through slots."""

    KIND = 104

    @classmethod
    def sizes(cls, layout: Layout) -> dict[str, int]:
        chunks, slots = len(layout.chunks), _slots(layout)
        vector, slot = layout.elements * ELEMENT_BYTES, _longest(layout) * ELEMENT_BYTES
        return {
            "version": 8 * chunks,
            "asked": 8 * chunks,
            "slots_of": 4 * MAX_UNDER_WAY * chunks,
            "waiting": chunks,
            "loaded": chunks,
            "order": 4 * slots,
            "delta_chunk": 4 * slots,
            "update_chunk": 4 * slots,
            "update_deltas": 4 * MAX_UNDER_WAY * slots,
            "update_step": 8 * slots,
            "update_samples": 8 * slots,
            "held": 8 * slots,
            "replacement": vector,
            "live": vector,
            "received": vector,
            "deltas": slots * slot,
            "updates": slots * slot,
            "rounded": slots * slot // 2 if _is_narrow(layout) else 0,
        }

    def _map(self, offsets: Mapping[str, int]) -> None:
        layout = self.layout
        chunks, slots, longest = len(layout.chunks), _slots(layout), _longest(layout)
        self.version = self._array(offsets["version"], np.uint64, chunks)
        self.asked: npt.NDArray[np.uint64] = self._array(offsets["asked"], np.uint64, chunks)
        """Per chunk, incremented to ask the trainer to publish it. The daemon writes the arrays up to `delta_chunk`."""
        self.slots_of: npt.NDArray[np.int32] = self._array(
            offsets["slots_of"], np.int32, MAX_UNDER_WAY * chunks
        ).reshape(chunks, MAX_UNDER_WAY)
        """Per chunk, the slots with its deltas, in the order in which they were handed out. Each entry is a slot's
        number plus 1, and 0 means that the entry is unused."""
        self.waiting: npt.NDArray[np.uint8] = self._array(offsets["waiting"], np.uint8, chunks)
        """Per chunk, 1 if `received` holds a delta that is still to be handed out."""
        self.order: npt.NDArray[np.int32] = self._array(offsets["order"], np.int32, slots)
        """Slots in the order in which they were handed out; the n-th is at index n % slots."""
        self.delta_chunk: npt.NDArray[np.int32] = self._array(offsets["delta_chunk"], np.int32, slots)
        """Per slot of `deltas`, the chunk to which its delta belongs."""
        self.loaded: npt.NDArray[np.uint8] = self._array(offsets["loaded"], np.uint8, chunks)
        """Per chunk, set to 1 when the trainer loads `live` and rounds it to the model's own dtype."""
        self.update_chunk: npt.NDArray[np.int32] = self._array(offsets["update_chunk"], np.int32, slots)
        """Per slot of `updates`, the chunk published in it. The trainer writes the arrays from here to `held`."""
        self.update_deltas: npt.NDArray[np.int32] = self._array(
            offsets["update_deltas"], np.int32, MAX_UNDER_WAY * slots
        ).reshape(slots, MAX_UNDER_WAY)
        """Per slot of `updates`, the slots of the deltas that were added to the chunk since it was last published,
        stored as in `slots_of`. If no delta was added, the chunk's `NARROW` tensors are in `rounded`."""
        self.update_step: npt.NDArray[np.int64] = self._array(offsets["update_step"], np.int64, slots)
        """Per slot of `updates`, the number of steps that the published chunk includes."""
        self.update_samples: npt.NDArray[np.int64] = self._array(offsets["update_samples"], np.int64, slots)
        """Per slot of `updates`, the number of samples that the published chunk includes."""
        self.held: npt.NDArray[np.int64] = ordered(self._array(offsets["held"], np.int64, slots))
        """Per slot of `deltas`, the number of the order (`RankMemory.orders`) by which the script's other ranks still
        have to read the slot. 0 means that no rank has to, so the slot may be reused."""
        self.live = self._array(offsets["live"], np.float32, layout.elements)
        self.received = self._array(offsets["received"], np.float32, layout.elements)
        self.deltas: Vector = self._array(offsets["deltas"], np.float32, slots * longest)
        self.updates: Vector = self._array(offsets["updates"], np.float32, slots * longest)
        self.rounded: npt.NDArray[np.int16] = self._array(
            offsets["rounded"], np.int16, slots * longest if _is_narrow(layout) else 0
        )
        """Like `updates`, for `NARROW` tensors in chunks published without a delta, as the bits of their own dtype."""
        self.slots, self.longest = slots, longest
        self.slot_memory: npt.NDArray[np.uint8] = self._memory[offsets["deltas"] : offsets["end"]]
        """All memory that a device copies from and to."""
        self._free = deque(range(slots))
        """Free slots for deltas. They start in order, as adjacent slots are copied together."""
        # Lists, as numpy takes longer for single values, above all when a chunk has just passed through the caches.
        self._filled = [False] * chunks
        """Per chunk, whether `received` may have values other than zero."""
        self._progress = [(0, 0)] * chunks
        """Steps and samples that each chunk of `live` includes."""
        self._expected = [False] * chunks
        """Per chunk, whether it was requested and not published since."""
        self._most_ahead = max(1, AHEAD_BYTES // layout.chunk_bytes)
        self._pace = float(self._most_ahead)
        """Estimate of the chunks that are read during one step: a decaying maximum over recent steps with reads."""
        self._read_step = self._reads = 0
        """The last step during which chunks were read, and the number of chunks read during that step."""
        self._ahead = range(0)
        """The chunks after the last chunk read during `_read_step`, which need not be requested again."""
        self._timed_chunks, self._timed_s = 0, 0.0
        """The chunks copied to `live` since `Header.take_in_s` was written, and the processor time for them."""
        self._parts = layout.parts()
        self._dtypes = [NARROW.get(placement.spec.dtype) for placement in layout.placements]

    def read_view(self, chunk: int, scratch: Vector) -> Vector:
        """Return a chunk's parameters with all deltas: a part of `live`, or of `scratch` if `live` lacks some.

        This also asks the trainer to publish the chunks that follow, so only the daemon may call it.
        """
        self._request_ahead(chunk)
        if not self.slots_of[chunk, 0] and not self._filled[chunk]:
            return self.live_chunk(chunk)
        return self.whole_view(chunk, scratch)

    def whole_view(self, chunk: int, scratch: Vector) -> Vector:
        """Fill `scratch` with the view of a chunk and return it. Unlike `read_view`, this also works in the trainer."""
        start, stop = self.layout.chunks[chunk]
        view = scratch if len(scratch) == stop - start else scratch[: stop - start]
        np.add(self.live[start:stop], self.received[start:stop], out=view)
        for slot in self.delta_slots(chunk):
            np.add(view, self._slot(self.deltas, slot, chunk), out=view)
        return view

    def read_at(self, chunk: int, offsets: npt.NDArray[np.intp]) -> Vector:
        at = self.layout.chunks[chunk][0] + offsets
        values: Vector = self.live[at] + self.received[at]
        for slot in self.delta_slots(chunk):
            values += self._slot(self.deltas, slot, chunk)[offsets]
        return values

    def step_of(self, chunk: int) -> int:
        return self._progress[chunk][0]

    def delta_slots(self, chunk: int) -> list[int]:
        """Return the slots with a chunk's deltas that `live` lacks, in the order in which they were handed out."""
        return [slot - 1 for slot in self.slots_of[chunk].tolist() if slot]

    def added_deltas(self, slot: int) -> list[int]:
        """Return the slots of the deltas that the chunk published in `slot` has gained since its last publication."""
        return [delta - 1 for delta in self.update_deltas[slot].tolist() if delta]

    def note_update(self, slot: int, chunk: int, deltas: Sequence[int], progress: tuple[int, int]) -> None:
        """Record which chunk the trainer publishes in `slot`.

        deltas: the slots of the deltas that were added since the chunk was last published.
        progress: the numbers of steps and samples that the chunk includes.
        """
        self.update_chunk[slot] = chunk
        self.update_deltas[slot] = _row(deltas)
        self.update_step[slot], self.update_samples[slot] = progress

    def live_chunk(self, chunk: int) -> Vector:
        start, stop = self.layout.chunks[chunk]
        return self.live[start:stop]

    def add_delta_in_place(self, chunk: int, add: Callable[[Vector], object]) -> None:
        """Call `add` with a chunk's part of `received`, or with a slot of zeros: it must add a delta in place.

        Then hand the delta to the trainer, or leave it `waiting` if that is not possible yet.
        """
        if not self._filled[chunk] and self._may_hand_out(chunk):  # adding straight into a slot saves a copy
            delta = self._slot(self.deltas, self._free[0], chunk)
            _clear(delta)
            add(delta)
            self._hand_out(chunk)
        else:
            start, stop = self.layout.chunks[chunk]
            add(self.received[start:stop])
            self._filled[chunk] = True
            self.waiting[chunk] = 1
            self._hand_out_received(chunk)
        self.version.data[chunk] += 1

    def replace_published(self, chunk: int, values: Vector) -> None:
        super().replace_published(chunk, values)
        self.loaded[chunk] = 1  # 16-bit tensors round these values

    def has_pending(self, chunk: int) -> bool:
        return bool(self.waiting[chunk] or self.slots_of[chunk, 0])

    def pending_count(self) -> int:
        return int(np.count_nonzero(self.waiting | (self.slots_of[:, 0] != 0)))

    def process_slots(self) -> bool:
        """Copy published chunks to `live`, and hand out waiting deltas. Returns whether published chunks are left."""
        header = self.header
        calls, published, taken = header.calls, header.published, header.updates_applied
        if numbers := range(taken, min(published, taken + TAKEN_AT_ONCE)):
            began_s = time.thread_time()
            for number in numbers:
                self._take(number % self.slots)
                header.updates_applied = number + 1
            self._report_cost(len(numbers), time.thread_time() - began_s)
        if self._free and header.receiving:
            ready = self.waiting & (self.slots_of[:, -1] == 0)
            for chunk in ready.nonzero()[0][: len(self._free)].tolist():
                self._hand_out_received(chunk)
        header.answered = calls
        return header.updates_applied != published

    def recover(self) -> None:
        """Take back unpublished deltas, and reset the counts of steps and samples to what the trainer has published.

        Steps after the last publication are lost with the trainer.
        """
        self.reclaim_deltas()
        self.header.step, self.header.samples = self.published_progress()
        self._progress = [self.published_progress()] * len(self._progress)

    def copy_model_and_counters(self, other: ModelBuffer) -> None:
        super().copy_model_and_counters(other)
        self._progress = [(self.header.step, self.header.samples)] * len(self._progress)

    def reclaim_deltas(self) -> None:
        """Put deltas that the trainer got, but has not published, back into `received`.

        Call this only when the trainer makes no more steps.
        """
        self.header.receiving = 0
        while self.process_slots():
            pass
        for chunk in map(int, np.flatnonzero(self.slots_of[:, 0])):
            start, stop = self.layout.chunks[chunk]
            received = self.received[start:stop]
            for slot in self.delta_slots(chunk):
                np.add(received, self._slot(self.deltas, slot, chunk), out=received)
            self._filled[chunk] = True
            self.waiting[chunk] = 1
            self.slots_of[chunk] = 0
        self._free = deque(range(self.slots))
        self._expected = [False] * len(self._expected)

    def drop_rounding_error(self, chunk: int) -> None:
        if self._filled[chunk] and not self.waiting[chunk]:  # else `received` also has a delta
            start, stop = self.layout.chunks[chunk]
            _clear(self.received[start:stop])
            self._filled[chunk] = False

    @property
    def first_read(self) -> range:
        return range(min(math.ceil(FRESH_STEPS * self._pace), self._most_ahead, len(self.layout.chunks)))

    def stale(self, chunks: range) -> bool:
        oldest = self.header.step - FRESH_STEPS
        return bool(self.header.receiving) and any(self._progress[chunk][0] < oldest for chunk in chunks)

    def request_publication(self, chunks: Iterable[int], older_than: int = 0) -> None:
        """Ask the trainer to publish those of these chunks that are more than `older_than` steps old."""
        if not self.header.receiving:
            return
        oldest = self.header.step - older_than
        for chunk in chunks:
            if self._progress[chunk][0] < oldest and not self._expected[chunk]:
                self.asked.data[chunk] += 1
                self._expected[chunk] = True
                self.header.work_counter += 1

    def published_progress(self) -> tuple[int, int]:
        steps, samples = zip(*self._progress, strict=True)
        return min(steps), min(samples)

    def _report_cost(self, chunks: int, seconds: float) -> None:
        """Count the time for copying chunks to `live`, and tell the trainer once they add up to a whole model."""
        self._timed_chunks, self._timed_s = self._timed_chunks + chunks, self._timed_s + seconds
        if self._timed_chunks >= len(self.layout.chunks):
            self.header.take_in_s = self._timed_s * len(self.layout.chunks) / self._timed_chunks
            self._timed_chunks, self._timed_s = 0, 0.0

    def _request_ahead(self, chunk: int) -> None:
        """Ask the trainer to publish the chunks that follow `chunk`, because a reader goes through them in order."""
        if (step := self.header.step) != self._read_step:
            self._read_step, self._reads, self._pace, self._ahead = step, 0, PACE_KEPT * self._pace, range(0)
        self._reads += 1
        self._pace = min(max(self._pace, self._reads), self._most_ahead)
        first = self._ahead.stop if chunk in self._ahead else chunk + 1
        self._ahead = range(chunk + 1, chunk + 1 + len(self.first_read))
        # after the last chunk come the first ones, for the next reader
        self.request_publication((at % len(self._progress) for at in range(first, self._ahead.stop)), FRESH_STEPS)

    def _may_hand_out(self, chunk: int) -> bool:
        """Return whether a slot is free, and the trainer accepts a further delta of this chunk."""
        free = self._free and not self.held[self._free[0]]
        return bool(free and self.header.receiving and not self.slots_of[chunk, -1])

    def _hand_out_received(self, chunk: int) -> None:
        """Move a chunk's part of `received` to a slot and hand it to the trainer, if `_may_hand_out` allows that."""
        if not self._may_hand_out(chunk):
            return
        start, stop = self.layout.chunks[chunk]
        np.copyto(self._slot(self.deltas, self._free[0], chunk), self.received[start:stop])
        _clear(self.received[start:stop])
        self._filled[chunk] = False
        self.waiting[chunk] = 0
        self._hand_out(chunk)

    def _hand_out(self, chunk: int) -> None:
        """Hand the first free slot, which holds a delta of this chunk, to the trainer."""
        header, slot = self.header, self._free.popleft()
        self.delta_chunk[slot], self.slots_of[chunk, len(self.delta_slots(chunk))] = chunk, slot + 1
        self.order[header.deltas_sent % self.slots] = slot
        header.deltas_sent += 1  # after the data, as it lets the trainer read the slot
        header.work_counter += 1

    def _take(self, slot: int) -> None:
        """Copy the published chunk in one slot to `live`, and free the slots of the deltas that the chunk contains.

        `live` must equal the trainer's model, so tensors in bfloat16 or float16 are rounded. What the rounding takes
        away from a delta goes back to `received`, and reaches the trainer with the next delta.
        """
        chunk, deltas = int(self.update_chunk[slot]), self.added_deltas(slot)
        update = self._slot(self.updates, slot, chunk)
        start = self.layout.chunks[chunk][0]
        for part in self._parts[chunk]:
            place, dtype = slice(part.at, part.at + part.last - part.first), self._dtypes[part.ordinal]
            live, values = self.live[start + place.start : start + place.stop], update[place]
            if dtype is None:  # not rounded
                np.copyto(live, values)
                continue
            received = self.received[start + place.start : start + place.stop]
            if self.loaded[chunk]:  # the trainer has loaded `live`, and rounded it
                np.add(received, live - live.astype(dtype).astype(np.float32), out=received)
            if deltas:  # published before rounding
                np.copyto(live, values.astype(dtype).astype(np.float32))
                np.add(received, values - live, out=received)
            else:
                np.copyto(live, self._slot(self.rounded, slot, chunk)[place].view(dtype).astype(np.float32))
            self._filled[chunk] = True
        self.loaded[chunk] = 0
        if deltas:  # their slots are free again
            self.slots_of[chunk] = _row([delta for delta in self.delta_slots(chunk) if delta not in deltas])
            self._free.extend(deltas)
        self._progress[chunk] = self.update_step.item(slot), self.update_samples.item(slot)
        self._expected[chunk] = False

    def _slot(self, slots: npt.NDArray[Any], slot: int, chunk: int) -> npt.NDArray[Any]:
        """Return the part of slot number `slot` that `chunk` fills. `slots` is `deltas`, `updates` or `rounded`."""
        start, stop = self.layout.chunks[chunk]
        return slots[slot * self.longest : slot * self.longest + stop - start]


def _row(slots: Sequence[int]) -> list[int]:
    """Return a list of slots in the form of a row of `slots_of`: each number plus 1, padded with zeros."""
    return [slot + 1 for slot in slots] + [0] * (MAX_UNDER_WAY - len(slots))


def _clear(values: Vector) -> None:
    """Set contiguous values to zero. They are written as bytes, because numpy then calls `memset`."""
    values.view(np.uint8).fill(0)


def _longest(layout: Layout) -> int:
    """Return the number of elements in the longest chunk."""
    return max(stop - start for start, stop in layout.chunks)


def _slots(layout: Layout) -> int:
    """Return the number of slots in each direction."""
    chunks, slot_bytes = len(layout.chunks), _longest(layout) * ELEMENT_BYTES
    share = -(-chunks // (NARROW_SLOT_SHARE if _is_narrow(layout) else SLOT_SHARE))
    small = min(MAX_UNDER_WAY * chunks, SMALL_SLOT_BYTES // slot_bytes)
    return min(max(share, small), max(1, MAX_SLOT_BYTES // slot_bytes))


def _is_narrow(layout: Layout) -> bool:
    """Return whether the model has tensors in bfloat16 or float16."""
    return any(placement.spec.dtype in NARROW for placement in layout.placements)
