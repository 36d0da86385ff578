"""Train a model on a device, or in a dtype other than fp32, and copy it to and from the model buffer's slots when needed.

The model's tensors stay where they are. Deltas of exchanges are copied to the device while the script computes and are
added ahead of the next optimizer step; after it, the changed chunks are copied back to the model buffer (published), so that
the next exchanges average that step, too. Other chunks are published when the daemon asks for them, and as often as
`PUBLISH_SHARE` allows, since a script that ends early resumes from what is published. A step with nothing of this to
do costs one comparison.

No delta is added to a chunk while it is being published, so a published chunk contains all of a delta or nothing. The
optimizer may step meanwhile: an element is then of this step or the next, which changes no sum that exchanges keep.

Further ranks of the script do what this one has done, by its orders. They read deltas from the model buffer, whose slots are
held until the last rank has them. A chunk of a sharded model is published once the last rank has copied its rows.
"""

from __future__ import annotations

import bisect
import contextlib
import math
import time
import warnings
from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass

import numpy as np

from adpsgd_node.errors import ModelError
from adpsgd_node.model_buffer import StagedModelBuffer
from adpsgd_node.model_buffer.layout import ELEMENT_BYTES
from adpsgd_node.model_buffer.ring import RingBuffer
from adpsgd_node.trainer.device.copy_engine import CopyEngine, Ticket, out_of_memory
from adpsgd_node.trainer.device.copying import CopyingReplica, Order
from adpsgd_node.trainer.model.inventory import Inventory
from adpsgd_node.trainer.model.sharded import local_part

DEVICE_SHARE = 0.05
"""Device memory for deltas, as a fraction of the parameters' size there; at least one chunk and `SHORT_COPY_BYTES`."""

SHORT_COPY_BYTES = 4 << 20
"""Deltas of up to so many bytes are added at the next step even if their copy is not complete: the device waits for it,
0.2 ms over PCIe."""

PUBLISH_SHARE = 0.01
"""Fraction of the script's time for publishing chunks that nobody has asked for. Half of it is for the daemon, which
copies each chunk once more. If that is enough for it, the whole model is published after each step."""

TIMED_PUBLICATIONS = 5
"""The cost of publishing is the least of so many measurements: another process may interrupt any of them, and the
first use of a slot takes several times as long."""


@dataclass(slots=True)
class _Arrival:
    """A batch of deltas that is being copied to the device, or has arrived there."""

    ticket: Ticket
    slots: tuple[int, ...]
    summed: frozenset[int] | None = None
    """None: the deltas are not added to the model yet. Otherwise they are: the indices of the tensors whose fp32 sums
    have replaced the deltas in this memory, to be published from there. Other tensors are published from the model."""


@dataclass(frozen=True, slots=True)
class _Update:
    """Chunks that are being copied to the model buffer."""

    ticket: Ticket
    chunks: frozenset[int]
    orders: int
    """Number of orders that the other ranks must have carried out for their rows to be in the model buffer, too."""


class StagedReplica(CopyingReplica):
    """The exchanged tensors of a script's first or only rank, which decides when they are copied."""

    def __init__(
        self,
        inventory: Inventory,
        model_buffer: StagedModelBuffer,
        engine: CopyEngine,
        sync_with_daemon: Callable[[], None],
        *,
        max_device_bytes: int | None = None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """`sync_with_daemon` returns once the daemon has processed the published chunks and handed out waiting deltas.

        max_device_bytes: device memory for deltas; None: `DEVICE_SHARE` of the parameters' size.
        """
        if max_device_bytes is None:
            model_bytes = sum(local_part(entry.tensor).nbytes for entry in inventory.exchanged)
            max_device_bytes = max(int(DEVICE_SHARE * model_bytes), SHORT_COPY_BYTES)
        rows = min(
            len(model_buffer.layout.chunks),
            model_buffer.slots,
            max(1, max_device_bytes // (model_buffer.longest * ELEMENT_BYTES)),
        )
        super().__init__(inventory, model_buffer, engine, rows, rank=0)
        self.orders: RingBuffer | None = None
        """Where the other ranks read what this one has done; None: there are none, or they have not begun."""
        self.tell_others: Callable[[], None] | None = None
        """Makes the other ranks of a sharded model carry out orders without a step; None while they make steps.

        Does nothing while a rank is far behind, so it has to be called until all ranks have done it.
        """
        self._sync_with_daemon = sync_with_daemon
        self._clock = clock
        self._arrived: _Arrival | None = None
        """The deltas in `_arrivals`; None: there are none."""
        self._added: dict[int, list[int]] = {}
        """Chunks to publish after the step under way, as deltas were added ahead of it; each with the slots of those
        deltas that no publication contains yet."""
        self._leaving: Ticket | None = None
        """The last copy to the model buffer whose source is `_arrivals`; that memory is reused only afterwards."""
        self._updates_under_way: deque[_Update] = deque()
        self._issued = model_buffer.header.published
        """Number of chunks whose publication was started."""
        self._seen = model_buffer.header.deltas_sent
        """Number of deltas whose copy to the device was started."""
        self._served = model_buffer.asked.copy()
        """Per chunk, the value of `asked` when it was last published."""
        self._published_at = np.full(len(model_buffer.layout.chunks), clock(), np.float64)
        """Per chunk, when it was last published; -inf: it is to be published again at once."""
        self._costs_s = deque([0.0] * TIMED_PUBLICATIONS, TIMED_PUBLICATIONS)
        """Seconds that this thread takes to publish all chunks, by each of the last steps that published some."""
        self._interval_s = 0.0
        """Age at which a chunk is published again."""
        self._next_chunk = 0
        """Chunk from which `_publish_wanted` goes on."""
        self._due = 0.0
        """When the oldest chunk reaches that age."""
        self._seen_work_counter = 0
        self._idle = False
        """No copy is in progress, and nothing was left to do when `header.work_counter` was `_seen_work_counter`."""
        self._progress = (model_buffer.header.step, model_buffer.header.samples)
        """Steps and samples that the parameters include."""
        self._warned = False

    def set_progress(self, step: int, samples: int) -> None:
        self._progress = (step, samples)

    def bind(self, from_live: bool) -> None:
        """Load the values in `live`, or keep the tensors as they are, if `live` holds their own values."""
        model_buffer = self._model_buffer
        if from_live or self.sharded:  # as the other ranks do
            self._load(model_buffer.live_chunk)
            model_buffer.loaded[:] = 1
        model_buffer.held[:] = 0  # for the ranks of an earlier script
        self._seen, self._progress = (
            model_buffer.header.deltas_sent,
            (model_buffer.header.step, model_buffer.header.samples),
        )
        model_buffer.header.receiving = 1
        if from_live and not self.sharded and model_buffer.pending_count():  # sharded: the other ranks have not begun
            self.catch_up()

    def before_step(self) -> None:
        """Add the deltas of exchanges that are on the device to the parameters; in most steps there are none."""
        if self._engine.capturing():
            raise ModelError(
                "optimizer.step() cannot be captured in a CUDA graph, as a replay would not average the model with "
                "other nodes: capture only forward and backward, and call optimizer.step() after each replay"
            )
        if self._idle and self._model_buffer.header.work_counter == self._seen_work_counter:
            return
        self._idle = False
        self._check_replaced()
        with self._postponed_if_out_of_memory():
            self._add_arrived_deltas()

    def _add_arrived_deltas(self) -> None:
        """Add the deltas that are on the device, and start copying the next.

        The device waits for short copies, and if more deltas wait than are added at once; this thread never does.
        """
        header, row_bytes = self._model_buffer.header, self._model_buffer.longest * ELEMENT_BYTES
        self._finish_updates()
        self._publish_added()  # a step that raised an error has left them
        self._fetch(urgent=True)
        waiting = header.deltas_sent != self._seen  # more than are added at once
        while self._arrived is not None:
            if urgent := waiting or len(self._arrived.slots) * row_bytes <= SHORT_COPY_BYTES:
                self._arrived.ticket.follow()
            elif not self._arrived.ticket.done():
                break  # the copy will be complete at the next step
            if not self._apply_deltas(before_step=True, urgent=urgent):
                break
            self._fetch(urgent=urgent)

    def catch_up(self) -> None:
        """Add all waiting deltas to the parameters; waits for their copies, and for the daemon to hand out more."""
        self._check_replaced()
        self._idle = False
        self._publish_added()
        while self._arrived is not None or self._model_buffer.pending_count():
            self._wait_updates()
            self._fetch()
            if self._arrived is not None:
                self._arrived.ticket.wait()
                if self._apply_deltas():
                    continue
            self._sync_with_daemon()

    def after_step(self) -> None:
        """Start publishing the chunks that the daemon has asked for or that are old, and fetching new deltas."""
        self._inspect()
        header, now = self._model_buffer.header, self._clock()
        work_counter = header.work_counter
        if self.sharded and header.leaving:
            self._publish_soon(slice(None))  # `flush` cannot publish it when the node leaves
        if self._idle and work_counter == self._seen_work_counter and now <= self._due:
            return
        self._seen_work_counter, issued = work_counter, self._issued
        self._check_replaced()
        self._idle = False
        with self._postponed_if_out_of_memory():
            self._finish_updates()
            self._publish_added()
            self._fetch()
            left = self._publish_wanted(now - self._interval_s)
            self._finish_updates()  # copies on the host are complete already
            left = left or (self.orders is not None and bool(self._model_buffer.held.any()))
            self._idle = not (left or self._updates_under_way or self._arrived or header.deltas_sent != self._seen)
        if count := self._issued - issued:
            self._costs_s.append((self._clock() - now) * len(self._published_at) / count)
            self._interval_s = 2 * min(self._costs_s) / PUBLISH_SHARE
        self._due = min(self._published_at.tolist()) + self._interval_s

    def flush(self) -> None:
        """Publish all chunks, and wait until the daemon has copied them to `live`.

        While the ranks of a sharded model make steps, it is published at the next ones instead.
        """
        if self.sharded and self.tell_others is None:
            self._publish_soon(slice(None))
            return
        self._check_replaced()
        self._inspect(everything=True)
        self._publish_added()
        self._wait_updates()
        while self._unpublished() and not self._apply_deltas():
            self._sync_with_all()
        self._wait_updates()
        chunks, header = list(range(len(self._model_buffer.layout.chunks))), self._model_buffer.header
        while chunks:
            if free := self._free_slots():
                self._publish(dict.fromkeys(chunks[:free], ()))
                del chunks[:free]
                self._wait_updates()
            else:
                self._sync_with_all()
        while header.updates_applied != self._issued:
            self._sync_with_all()

    def release(self) -> None:
        self._arrived = self._leaving = None
        self._updates_under_way.clear()
        super().release()

    def _sync_with_all(self) -> None:
        """Pass the orders so far to the other ranks, and wait for the daemon to take complete chunks."""
        if self.tell_others is not None:
            self.tell_others()
        self._sync_with_daemon()
        self._finish_updates()

    @contextlib.contextmanager
    def _postponed_if_out_of_memory(self) -> Iterator[None]:
        """Postpone the work in this block to the next step if the device is out of memory.

        The script's own tensors have priority.
        """
        try:
            yield
        except RuntimeError as error:
            if not out_of_memory(error):
                raise
            if not self._warned:
                self._warned = True
                warnings.warn(
                    "GPU memory is full: this node trains on, but does not average its model with other nodes until "
                    "some GPU memory is free. Use a smaller batch size",
                    RuntimeWarning,
                    stacklevel=2,
                )

    def _free_slots(self) -> int:
        """Return the number of free slots for published chunks."""
        return self._model_buffer.slots - (self._issued - self._model_buffer.header.updates_applied)

    def _fetch(self, *, urgent: bool = False) -> None:
        """Start copying deltas to the device, unless those copied before are still needed there."""
        count = min(self._model_buffer.header.deltas_sent - self._seen, self.rows)
        if not count or self._arrived is not None:
            return
        if self._leaving is not None and not self._leaving.done():
            if not urgent:
                return
            self._leaving.follow()
        slots = self._next_slots(count)
        self._arrived = _Arrival(self._copy_deltas(slots), slots)
        self._seen += len(slots)

    def _next_slots(self, count: int) -> tuple[int, ...]:
        """Return the slots of the next deltas, at most `count`, each of another chunk, as they are added at once."""
        model_buffer, slots, chunks = self._model_buffer, [], set()
        for number in range(self._seen, self._seen + count):
            slot = int(model_buffer.order[number % model_buffer.slots])
            chunk = int(model_buffer.delta_chunk[slot])
            if chunk in chunks:
                break
            slots.append(slot)
            chunks.add(chunk)
        return tuple(slots)

    def _apply_deltas(self, *, before_step: bool = False, urgent: bool = False) -> bool:
        """Add the deltas that have arrived, and publish their chunks. Returns False if that has to wait.

        before_step: publish them after the step that follows. Sums that replace the deltas are published at once, as
            they are exact only until then, and their chunks after the step again.
        urgent: if a chunk is still being published, let the device wait for that.
        """
        arrived = self._arrived
        assert arrived is not None, "nothing has arrived"
        chunks = self._chunks_of(arrived.slots)
        reserved = {chunk for chunk, deltas in self._added.items() if deltas}
        if self._free_slots() < len(reserved.union(chunks)):
            return False
        leaving = [update for update in self._updates_under_way if not update.chunks.isdisjoint(chunks)]
        if leaving and not urgent:
            return False
        if arrived.summed is None:  # not added yet
            for update in leaving:
                update.ticket.follow()
            arrived.summed = self._add_deltas(chunks)
            if self.orders is not None:
                self._model_buffer.held[list(arrived.slots)] = self._order(Order.ADD, arrived.slots)
        added = {chunk: [*self._added.get(chunk, ()), slot] for chunk, slot in zip(chunks, arrived.slots, strict=True)}
        if not before_step or arrived.summed:
            self._publish(added, arrived.summed)
            added = {chunk: [] for chunk in chunks} if before_step else {}
            self._added = {chunk: deltas for chunk, deltas in self._added.items() if chunk not in chunks}
        self._added |= added
        self._arrived = None
        if arrived.summed:  # some tensors are published from `_arrivals`
            self._leaving = self._updates_under_way[-1].ticket
        return True

    def _unpublished(self) -> set[int]:
        """Return chunks whose deltas were added, but that could not be published, as the device's memory was full.

        `_apply_deltas` publishes them with those deltas.
        """
        if self._arrived is None or self._arrived.summed is None:
            return set()
        return set(self._chunks_of(self._arrived.slots))

    def _publish_added(self) -> None:
        """Start publishing the chunks to which deltas were added ahead of the last step.

        Those that were published with their deltas before it have time until the next step, if slots or memory lack.
        """
        if not self._added:
            return
        left_out = self._unpublished()
        added = {chunk: deltas for chunk, deltas in self._added.items() if deltas and chunk not in left_out}
        again = [chunk for chunk, deltas in self._added.items() if not deltas and chunk not in left_out]
        if added:
            self._publish(added)
        self._added = {chunk: deltas for chunk, deltas in self._added.items() if deltas and chunk in left_out}
        if again:
            self._publish_soon(again)
            if free := self._free_slots():
                self._publish(dict.fromkeys(again[:free], ()))

    def _publish_soon(self, chunks: list[int] | slice) -> None:
        """Mark chunks to be published after the next steps, whatever that costs."""
        self._published_at[chunks], self._idle = -math.inf, False

    def _publish_wanted(self, old: float) -> bool:
        """Start publishing chunks that were asked for, or last published before the time `old`, in turn.

        Returns whether some are left.
        """
        model_buffer = self._model_buffer
        wanted = ((model_buffer.asked != self._served) | (self._published_at < old)).nonzero()[0].tolist()
        busy = self._unpublished().union(*(update.chunks for update in self._updates_under_way))
        # a chunk with a delta is published with it
        found = [chunk for chunk in wanted if chunk not in busy and not model_buffer.slots_of.item(chunk, 0)]
        room = self._free_slots() - (0 if self._arrived is None else len(self._arrived.slots))
        if found and room > 0:
            turn = bisect.bisect_left(found, self._next_chunk)
            chunks = sorted((found[turn:] + found[:turn])[:room])
            self._next_chunk = chunks[-1] + 1
            self._publish(dict.fromkeys(chunks, ()))
        return len(found) > max(0, room)

    def _publish(self, deltas: Mapping[int, Sequence[int]], summed: Collection[int] = ()) -> None:
        """Start copying chunks to the model buffer's next slots: at most `_free_slots()` chunks.

        deltas: the chunks, each with the slots of the deltas that were added since it was last published.
        summed: the indices of tensors to take from `_arrivals`, which has the chunks in the same order.
        """
        model_buffer, chunks = self._model_buffer, list(deltas)
        slots = [(self._issued + number) % model_buffer.slots for number in range(len(chunks))]
        for slot, (chunk, added) in zip(slots, deltas.items(), strict=True):
            model_buffer.note_update(slot, chunk, added, self._progress)
        asked = [model_buffer.asked.item(chunk) for chunk in chunks]
        ticket = self._copy_chunks(slots, summed)
        orders = self._order(Order.PUBLISH_SUMS if summed else Order.PUBLISH, slots) if self.sharded else 0
        self._updates_under_way.append(_Update(ticket, frozenset(chunks), orders))
        self._issued += len(chunks)
        now = self._clock()
        for chunk, served in zip(chunks, asked, strict=True):
            self._served[chunk], self._published_at[chunk] = served, now

    def _order(self, order: Order, slots: Sequence[int]) -> int:
        """Write an order for these slots to the other ranks; return the number of orders so far.

        There is always room, as no slot is used again before all ranks have carried out its order.
        """
        assert self.orders is not None, "the other ranks have begun"
        for ahead, slot in enumerate(slots):
            self.orders.next(ahead)[:] = order, len(slots), slot
        self.orders.publish(len(slots))
        return self.orders.written

    def count_published(self) -> None:
        if self._updates_under_way and not self._engine.capturing():
            self._finish_updates()

    def _finish_updates(self) -> None:
        """Report to the daemon which chunks have arrived in the model buffer, and which deltas all ranks have read."""
        model_buffer, updates, done = self._model_buffer, self._updates_under_way, 0
        if self.orders is not None:
            done = self.orders.released
            model_buffer.held[model_buffer.held <= done] = 0
        while updates and updates[0].orders <= done and updates[0].ticket.done():
            model_buffer.header.published += len(updates.popleft().chunks)

    def _wait_updates(self) -> None:
        """Wait until this rank's part of all chunks being published is in the model buffer."""
        for update in self._updates_under_way:
            update.ticket.wait()
        self._finish_updates()
