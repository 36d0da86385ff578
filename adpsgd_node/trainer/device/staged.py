"""Decide when a model is copied to and from the model buffer: one on a device, in another dtype, or in several ranks.

The model's tensors stay where they are. Trainer and daemon pass single chunks to each other in the model buffer's
*slots*. A *delta* is what an exchange with another node adds to a chunk. To *publish* a chunk is to copy it to a slot,
from which the daemon copies it to `live`, its own vector of the parameters.

Deltas are copied to the device while the script computes, and are added before the next optimizer step. After that
step, their chunks are published, so that the next exchanges average the step, too. Other chunks are published when the
daemon asks for them, and as often as `PUBLISH_SHARE` allows, since a script that ends early resumes from what is
published. A step with none of this to do costs one comparison.

No delta is added to a chunk while the chunk is being published, so a published chunk contains all of a delta or nothing
of it. The optimizer may step during a publication. Each element is then from before or after that step, which does no
harm: the deltas of both sides of an exchange still cancel out.

Rank 0 writes each of its operations as an *order*, which the script's other ranks carry out, too. They read the deltas
from the model buffer, so a slot is held until the last rank has read it. A chunk of a sharded model counts as published
once the last rank has copied its rows.
"""

from __future__ import annotations

import bisect
import contextlib
import math
import time
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass

import numpy as np
import torch

from adpsgd_node.errors import ModelError
from adpsgd_node.model_buffer import StagedModelBuffer
from adpsgd_node.model_buffer.layout import ELEMENT_BYTES
from adpsgd_node.model_buffer.ring import RingBuffer
from adpsgd_node.trainer.device.copy_engine import CopyEngine, Ticket, out_of_memory
from adpsgd_node.trainer.device.copying import CopyingReplica, Order
from adpsgd_node.trainer.reporting.warning import warn
from adpsgd_node.trainer.tensors.inventory import Inventory
from adpsgd_node.trainer.tensors.sharded import local_part

DEVICE_SHARE = 0.05
"""Device memory for deltas, as a fraction of the parameters' size on the device; with several devices, on the one
that has the most. The memory is at least one chunk, and at least `SHORT_COPY_BYTES`."""

SHORT_COPY_BYTES = 4 << 20
"""Deltas of up to this many bytes are added at the next step even if their copy is not complete. The device then waits
for the copy, which takes 0.2 ms over PCIe."""

PUBLISH_SHARE = 0.01
"""Fraction of the script's time that may go to publishing chunks that nobody has asked for. It includes the time of the
daemon, which copies each chunk once more. If the time suffices, the whole model is published after each step."""

TIMED_PUBLICATIONS = 5
"""Number of recent measurements whose minimum counts as the cost of publishing. A single one may be far too high:
another process may interrupt it, and the first use of a slot takes several times as long."""


@dataclass(slots=True)
class _Arrival:
    """A batch of deltas that is being copied to the device, or has arrived there."""

    ticket: Ticket
    slots: tuple[int, ...]
    summed: frozenset[int] | None = None
    """None until the deltas are added to the model. Then the indices of the tensors whose fp32 sums have replaced their
    deltas in the staging memory, and are published from there. Other tensors are published from the model."""


@dataclass(frozen=True, slots=True)
class _Update:
    """A publication in progress: chunks that are being copied to the model buffer."""

    ticket: Ticket
    chunks: frozenset[int]
    orders: int
    """Number of orders that the other ranks must have carried out before their rows are in the model buffer, too."""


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
        """Allocate staging memory for deltas on the device, and start from the model buffer's current counters.

        sync_with_daemon: returns once the daemon has processed the published chunks and handed out the waiting deltas.
        max_device_bytes: size of a device's staging memory; None means `DEVICE_SHARE` of the parameters' size.
        """
        if max_device_bytes is None:
            model_bytes = Counter[torch.device]()
            for entry in inventory.exchanged:
                model_bytes[entry.tensor.device] += local_part(entry.tensor).nbytes
            max_device_bytes = max(int(DEVICE_SHARE * max(model_bytes.values())), SHORT_COPY_BYTES)
        rows = min(
            len(model_buffer.layout.chunks),
            model_buffer.slots,
            max(1, max_device_bytes // (model_buffer.longest * ELEMENT_BYTES)),
        )
        super().__init__(inventory, model_buffer, engine, rows, rank=0)
        self.orders: RingBuffer | None = None
        """The ring from which the other ranks read their orders; None if there are none, or they have not begun."""
        self.tell_others: Callable[[], None] | None = None
        """Makes the other ranks of a sharded model carry out their orders without a step; None while they make steps.

        A call does nothing while a rank is far behind, so repeat it until all ranks have carried out their orders.
        """
        self._sync_with_daemon = sync_with_daemon
        self._clock = clock
        self._arrived: _Arrival | None = None
        """The deltas that are in the staging memory, or on their way there; None if there are none."""
        self._added: dict[int, list[int]] = {}
        """Chunks to publish after the current step, because deltas were added to them before it. Each has the slots of
        those of its deltas that no publication contains yet."""
        self._leaving: Ticket | None = None
        """The last copy from the staging memory to the model buffer. New deltas may overwrite it only afterwards."""
        self._updates_under_way: deque[_Update] = deque()
        self._issued = model_buffer.header.published
        """Number of chunks whose publication was started."""
        self._seen = model_buffer.header.deltas_sent
        """Number of deltas whose copy to the device was started."""
        self._served = model_buffer.asked.copy()
        """For each chunk, the daemon's request counter `asked` at the chunk's last publication."""
        self._published_at = np.full(len(model_buffer.layout.chunks), clock(), np.float64)
        """For each chunk, when it was last published; -inf means that it is to be published again at once."""
        self._costs_s = deque([0.0] * TIMED_PUBLICATIONS, TIMED_PUBLICATIONS)
        """Seconds that this thread would take to publish all chunks, as estimated in the last steps that published."""
        self._next_chunk = 0
        """Chunk at which `_publish_wanted` continues, so that all chunks get their turn when slots are short."""
        self._due = 0.0
        """Time at which the oldest chunk reaches the age `_interval_s()`."""
        self._seen_work_counter = 0
        """The last value read of `header.work_counter`, which the daemon raises for each new delta or request."""
        self._idle = False
        """Whether no copy is in progress, and all work up to `_seen_work_counter` is done."""
        self._checked = False
        """Whether the tensors were checked since the script last ran; see `_check_once`."""
        self._progress = (model_buffer.header.step, model_buffer.header.samples)
        """Steps and samples that the parameters include."""
        self._warned = False

    def set_progress(self, step: int, samples: int) -> None:
        self._progress = (step, samples)

    def bind(self, from_live: bool) -> None:
        """Tell the daemon that this trainer accepts deltas. With `from_live`, first load the values in `live`.

        A sharded model is always loaded from `live`.
        """
        model_buffer = self._model_buffer
        if from_live or self.sharded:  # the other ranks of a sharded model load `live`, too
            self._load(model_buffer.live_chunk)
            model_buffer.loaded[:] = 1  # tells the daemon that 16-bit tensors have rounded these values
        model_buffer.held[:] = 0  # the ranks of an earlier script may have left slots held
        self._seen, self._progress = (
            model_buffer.header.deltas_sent,
            (model_buffer.header.step, model_buffer.header.samples),
        )
        model_buffer.header.receiving = 1
        # A sharded model cannot add its pending deltas yet, as the other ranks have not begun.
        if from_live and not self.sharded and model_buffer.pending_count():
            self.catch_up()

    def before_step(self) -> None:
        """Add the deltas of exchanges that are on the device to the parameters; in most steps there are none."""
        if self._engine.capturing():
            raise ModelError(
                "optimizer.step() cannot be captured in a CUDA graph, as a replay would not average the model with "
                "other nodes: call optimizer.step() outside the graph. Under --auto, backward() must be outside it, "
                'too: use torch.compile(mode="reduce-overhead") or torch.cuda.make_graphed_callables'
            )
        if self._idle and self._model_buffer.header.work_counter == self._seen_work_counter:
            return
        self._idle = self._checked = False
        with self._postponed_if_out_of_memory():
            self._add_arrived_deltas()

    def _add_arrived_deltas(self) -> None:
        """Add the deltas that are on the device, and start copying the next ones.

        A batch whose copy is not complete is usually left for the next step. It is urgent if the copy is short, or if
        more deltas wait behind it. The device then waits for the copy; this thread never does.
        """
        header, row_bytes = self._model_buffer.header, self._model_buffer.longest * ELEMENT_BYTES
        self._finish_updates()
        self._publish_added()  # does something only if the last step has raised an error
        self._fetch(urgent=True)
        waiting = header.deltas_sent != self._seen  # more deltas than one batch can take
        while self._arrived is not None:
            if urgent := waiting or len(self._arrived.slots) * row_bytes <= SHORT_COPY_BYTES:
                self._arrived.ticket.follow()
            elif not self._arrived.ticket.done():
                break  # the copy will be complete at the next step
            if not self._apply_deltas(before_step=True, urgent=urgent):
                break
            self._fetch(urgent=urgent)

    def catch_up(self) -> None:
        """Add all pending deltas to the parameters. Waits for their copies, and for the daemon to hand out the rest."""
        self._idle = self._checked = False
        self._check_once()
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
            self._publish_soon(slice(None))  # `flush` cannot publish a sharded model when the node leaves
        if self._idle and work_counter == self._seen_work_counter and now <= self._due:
            return
        self._seen_work_counter, issued = work_counter, self._issued
        self._idle = self._checked = False
        with self._postponed_if_out_of_memory():
            self._finish_updates()
            self._publish_added()
            self._fetch()
            left = self._publish_wanted(now - self._interval_s())
            self._finish_updates()  # copies on the host are complete already
            left = left or (self.orders is not None and bool(self._model_buffer.held.any()))
            self._idle = not (left or self._updates_under_way or self._arrived or header.deltas_sent != self._seen)
        if count := self._issued - issued:
            self._costs_s.append((self._clock() - now) * len(self._published_at) / count)
        self._due = float(self._published_at.min()) + self._interval_s()

    def flush(self) -> None:
        """Publish all chunks, and wait until the daemon has copied them to `live`.

        A sharded model needs the other ranks for that. As long as they make steps, this only marks all chunks to be
        published after the next steps, and returns at once.
        """
        if self.sharded and self.tell_others is None:
            self._publish_soon(slice(None))
            return
        self._checked = False
        self._check_once()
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

    def _interval_s(self) -> float:
        """Return the age in seconds at which a chunk is published again, although nobody has asked for it."""
        own_s = min(self._costs_s)
        # On a device, this thread only queues the copies, so the daemon takes far longer. Until the daemon has measured
        # its time, it is taken to need as long as this thread.
        return (own_s + max(own_s, self._model_buffer.header.take_in_s)) / PUBLISH_SHARE

    def _check_once(self) -> None:
        """Check the tensors before their first use in a call. A step that only polls copies need not look at them."""
        if not self._checked:
            self._check_replaced()
            self._checked = True

    def _sync_with_all(self) -> None:
        """Pass the orders so far to the other ranks, and wait until the daemon has taken the complete chunks."""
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
                warn(
                    "GPU memory is full: this node trains on, but does not average its model with other nodes until "
                    "some GPU memory is free. Use a smaller batch size"
                )

    def _free_slots(self) -> int:
        """Return the number of free slots for published chunks."""
        return self._model_buffer.slots - (self._issued - self._model_buffer.header.updates_applied)

    def _fetch(self, *, urgent: bool = False) -> None:
        """Start copying the next batch of deltas to the device, unless the staging memory is still in use.

        urgent: if sums are still being published from that memory, copy anyway, and let the device wait for them.
        """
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
        """Return the slots of the next deltas, at most `count`.

        Stops before a second delta of the same chunk, as all deltas of a batch are added at once.
        """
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
        """Add the deltas that have arrived, and publish their chunks.

        Returns False, and does nothing, if too few slots are free, or if one of the chunks is still being published.

        before_step: publish the chunks only after the coming optimizer step. If `_add_deltas` has left fp32 sums in the
            staging memory, the chunks are published both at once and after the step, as the sums are exact only until
            that step.
        urgent: if a chunk is still being published, go on anyway, and let the device wait for that copy.
        """
        arrived = self._arrived
        assert arrived is not None, "nothing has arrived"
        chunks = self._chunks_of(arrived.slots)
        # The daemon keeps a delta until a published chunk contains it, so each chunk with added deltas needs a slot.
        reserved = {chunk for chunk, deltas in self._added.items() if deltas}
        if self._free_slots() < len(reserved.union(chunks)):
            return False
        leaving = [update for update in self._updates_under_way if not update.chunks.isdisjoint(chunks)]
        if leaving and not urgent:
            return False
        if arrived.summed is None:  # else an earlier call has added them, but could not publish them
            self._check_once()
            for update in leaving:
                update.ticket.follow()
            arrived.summed = self._add_deltas(chunks)
            if self.orders is not None:
                self._model_buffer.held[list(arrived.slots)] = self._order(Order.ADD, arrived.slots)
        added = {chunk: [*self._added.get(chunk, ()), slot] for chunk, slot in zip(chunks, arrived.slots, strict=True)}
        if not before_step or arrived.summed:
            self._publish(added, arrived.summed)
            added = {chunk: [] for chunk in chunks} if before_step else {}
            for chunk in chunks:
                self._added.pop(chunk, None)
        self._added |= added
        self._arrived = None
        if arrived.summed:  # some tensors are published from the staging memory
            self._leaving = self._updates_under_way[-1].ticket
        return True

    def _unpublished(self) -> set[int]:
        """Return the chunks whose deltas were added, but which could not be published as the device's memory was full.

        The next call of `_apply_deltas` publishes these chunks together with their deltas.
        """
        if self._arrived is None or self._arrived.summed is None:
            return set()
        return set(self._chunks_of(self._arrived.slots))

    def _publish_added(self) -> None:
        """Start publishing the chunks to which deltas were added before the last step.

        Some chunks were published with their deltas before that step already, and lack only the step itself. If slots
        or memory are short, these chunks can wait until the next step.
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
        """Mark chunks to be published after the next steps, regardless of `PUBLISH_SHARE`."""
        self._published_at[chunks], self._idle = -math.inf, False

    def _publish_wanted(self, old: float) -> bool:
        """Start publishing the chunks that the daemon has asked for, or that were last published before the time `old`.

        If too few slots are free, the chunks take turns. Returns whether some chunks have found no slot.
        """
        model_buffer = self._model_buffer
        wanted = ((model_buffer.asked != self._served) | (self._published_at < old)).nonzero()[0].tolist()
        busy = self._unpublished().union(*(update.chunks for update in self._updates_under_way))
        # A chunk with a pending delta is skipped, as it is published anyway once that delta is added.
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
        summed: the indices of the tensors to copy from the staging memory; `deltas` is then the batch that is there.
        """
        self._check_once()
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
