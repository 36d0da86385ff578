"""Copy one rank's part of a model to and from the model buffer, and add the deltas of exchanges to that part.

Trainer and daemon pass chunks of the model to each other in the model buffer's *slots*, one chunk in each. Deltas are
copied from their slots to staging memory on the device, and are added to the model there. To *publish* a chunk is to
copy its current values to a slot, from which the daemon takes them.

Every rank copies in the same way. Rank 0, which may be the only rank, decides when (`StagedReplica`), and passes its
decisions as orders to the other ranks (`FollowingReplica`). A rank holds either the whole model, or its own rows of the
tensors that `fully_shard` (FSDP2) has sharded. Each rank publishes its own rows, and rank 0 also publishes the tensors
that all ranks hold.

A rank's tensors may lie on several devices, each with staging memory of its own. The chunks do not depend on the
devices, as those of other nodes differ. So a chunk may have tensors of two devices, and its delta then goes to both.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass
from enum import IntEnum

import numpy as np
import torch

from adpsgd_node.core.tensor import Segment
from adpsgd_node.model_buffer import StagedModelBuffer
from adpsgd_node.model_buffer.base import Vector
from adpsgd_node.trainer.device.copy_engine import Copy, CopyEngine, Ticket
from adpsgd_node.trainer.device.replica import Replica, moved_error
from adpsgd_node.trainer.device.spans import ChunkPlace, Span, Spans, views
from adpsgd_node.trainer.tensors.inventory import Inventory
from adpsgd_node.trainer.tensors.sharded import is_sharded, local_part, own_elements


class Order(IntEnum):
    """An operation that rank 0 has done with a batch of slots, and that the other ranks must repeat."""

    ADD = 0
    """Add the deltas in these slots."""
    PUBLISH = 1
    """Copy chunks to these slots."""
    PUBLISH_SUMS = 2
    """Like `PUBLISH`, for the chunks of the last `ADD`, but copy the fp32 sums that it left in the staging memory."""


@dataclass(frozen=True, slots=True)
class _Staging:
    """The staging memory of one device, and the parts of the model that it serves."""

    spans: Spans
    """Finds this rank's elements that are on this device."""
    memory: torch.Tensor
    """Rows of fp32, each for the delta of one chunk."""

    def rows_of(self, chunks: Sequence[int]) -> Iterator[tuple[int, int]]:
        """Yield the row and the index in `chunks` for each chunk of a batch that has elements on this device."""
        return enumerate(at for at, chunk in enumerate(chunks) if self.spans.has(chunk))


class _Additions:
    """The deltas of one batch on one device, sorted so that few kernels add them."""

    def __init__(self) -> None:
        # Three groups, each with a list of views of tensors and a list of the deltas for these views:
        self._plain: tuple[list[torch.Tensor], list[torch.Tensor]] = ([], [])  # fp32: added to the tensor
        self._narrow: tuple[list[torch.Tensor], list[torch.Tensor]] = ([], [])  # 16 bits: the fp32 sum is rounded
        self._other: tuple[list[torch.Tensor], list[torch.Tensor]] = ([], [])  # fp64, or fp32 in another memory layout
        self._variances: list[torch.Tensor] = []

    def include(self, tensor: torch.Tensor, span: Span, deltas: torch.Tensor, *, is_variance: bool) -> None:
        """Include the flat `deltas` of one span of `tensor`."""
        tensors, added = self._plain if _is_plain(tensor) else self._narrow if tensor.itemsize < 4 else self._other
        at = 0
        for view in views(tensor, span.first, span.last):
            tensors.append(view)
            delta = deltas if view.numel() == span.length else deltas[at : at + view.numel()]
            added.append(delta if view.dim() == 1 else delta.view(view.shape))
            at += view.numel()
            if is_variance:
                self._variances.append(added[-1] if tensor.itemsize < 4 else view)

    def add(self) -> None:
        """Add the deltas to their tensors. Unless a tensor is contiguous fp32, the sums also replace its deltas."""
        for tensors, added in (self._plain, self._other):
            if tensors:
                torch._foreach_add_(tensors, added)
        narrow_tensors, narrow_deltas = self._narrow
        if narrow_tensors:
            # The sums in fp32. Mixed dtypes take one kernel for each span, but one dtype would need twice the memory.
            torch._foreach_add_(narrow_deltas, narrow_tensors)
        # A delta can make a running variance negative; see `_clamp_variances`.
        if self._variances:
            torch._foreach_clamp_min_(self._variances, 0.0)
        _copy_by_dtype(narrow_tensors, narrow_deltas)  # rounds the sums
        other_tensors, other_deltas = self._other
        _copy_by_dtype(other_deltas, other_tensors)


class CopyingReplica(Replica):
    """One rank's part of the exchanged tensors, which stay where the script has put them."""

    def __init__(
        self, inventory: Inventory, model_buffer: StagedModelBuffer, engine: CopyEngine, rows: int, rank: int
    ) -> None:
        """Allocate the staging memory on each of the model's devices.

        engine: copies between these devices and the model buffer.
        rows: number of chunks for which each staging memory has room, if its device has so many.
        rank: this rank's number.
        """
        super().__init__(inventory, model_buffer)
        self.rows = rows
        """Most deltas that are added at a time. Each takes one row of the staging memory."""
        self.sharded = inventory.is_sharded
        """Whether each rank has only a part of the model."""
        self._model_buffer: StagedModelBuffer = model_buffer
        self._engine = engine
        self._rank = rank
        self._publishes = [not rank or is_sharded(tensor) for tensor in self._tensors]
        """For each tensor, whether this rank publishes it."""
        self._original_forms = [(tensor.shape, tensor.dtype, tensor.device) for tensor in self._tensors]
        self._addresses: list[int] = []
        """The tensors' addresses at the last full check, which is repeated only when an address changes."""
        self._stagings = [self._new_staging(device) for device in inventory.devices]
        self._deltas = torch.from_numpy(model_buffer.deltas)
        self._updates = torch.from_numpy(model_buffer.updates)
        self._half_precision_updates = torch.from_numpy(model_buffer.rounded)

    def write_initial_values(self) -> None:
        """Write this rank's part of the model to `live`, the model buffer's vector of parameters."""
        placements = self._model_buffer.layout.placements
        for placement, tensor, publishes in zip(placements, self._tensors, self._publishes, strict=True):
            if publishes:
                first, last = own_elements(tensor)
                place = torch.from_numpy(self._model_buffer.live[placement.start + first : placement.start + last])
                place.copy_(local_part(tensor).reshape(-1))

    def load_final_values(self) -> None:
        """Load the final parameters, with all deltas, from the model buffer."""
        scratch = np.empty(self._model_buffer.longest, np.float32)
        self._load(lambda chunk: self._model_buffer.whole_view(chunk, scratch))

    def load_replacement(self) -> None:
        self._check_replaced()
        chunks, values = self._model_buffer.layout.chunks, self._model_buffer.replacement
        self._load(lambda chunk: values[slice(*chunks[chunk])])

    def load_agreed_model(self) -> None:
        self._check_replaced()
        self._load(self._model_buffer.live_chunk, without_own=True)

    def release(self) -> None:
        """Free the staging memory on the devices. The model's tensors stay as they are."""
        try:
            self._engine.close()
        finally:
            nothing = torch.empty(0, dtype=torch.float32, device="cpu")
            self._stagings = [_Staging(staging.spans, nothing) for staging in self._stagings]

    def _new_staging(self, device: torch.device) -> _Staging:
        """Allocate the staging memory for the tensors on `device`."""
        layout = self._model_buffer.layout
        spans = Spans(layout, [own_elements(one) if one.device == device else (0, 0) for one in self._tensors])
        rows = min(self.rows, sum(map(spans.has, range(len(layout.chunks)))))
        return _Staging(spans, torch.zeros(rows * self._model_buffer.longest, dtype=torch.float32, device=device))

    def _load(self, values_of: Callable[[int], Vector], *, without_own: bool = False) -> None:
        """Set this rank's part of the model to the values that `values_of` returns for each chunk.

        without_own: leave out the buffers that each node keeps for itself.
        """
        for chunk in range(len(self._model_buffer.layout.chunks)):
            spans = [span for staging in self._stagings for span in staging.spans.of([ChunkPlace(chunk, 0, 0)])]
            if without_own:
                spans = [span for span in spans if not self._entries[span.ordinal].own]
            if not spans:
                continue
            stored = torch.from_numpy(values_of(chunk))
            for span in spans:
                at = span.slot
                for view in views(self._tensors[span.ordinal], span.first, span.last):
                    view.copy_(stored[at : at + view.numel()].view(view.shape))
                    at += view.numel()
        self._clamp_variances()

    def _check_replaced(self) -> None:
        """Adapt to buffers that the script has replaced, and to parameters that it has given other memory.

        Raises `ModelError` if a parameter is another object, or if a tensor has another shape, dtype or device.
        """
        if not self._seen_buffers.are_unchanged():
            self._exclude_reshaped_buffers()
            self._put_back_buffers()
        addresses = list(map(torch.Tensor.data_ptr, self._tensors))
        if addresses != self._addresses:
            for ordinal, entry in enumerate(self._entries):
                if not self._is_in_place(ordinal):
                    raise moved_error(entry)
            self._addresses = addresses

    def _is_in_place(self, ordinal: int) -> bool:
        """Return whether a tensor has its original shape, dtype and device, and a parameter is the same object, too."""
        entry, tensor = self._entries[ordinal], self._tensors[ordinal]
        current = entry.current()
        if entry.spec.segment is Segment.PARAMETERS and current is not tensor:
            return False
        if entry.own:  # it may have another shape or dtype; see `_exclude_reshaped_buffers`
            return current.device == self._original_forms[ordinal][-1]
        return (current.shape, current.dtype, current.device) == self._original_forms[ordinal]

    def _chunks_of(self, slots: Sequence[int]) -> list[int]:
        """Return for each of these slots the chunk to which its delta belongs."""
        return [int(self._model_buffer.delta_chunk[slot]) for slot in slots]

    def _copy_deltas(self, slots: Sequence[int]) -> Ticket:
        """Start copying the deltas in these slots to the staging memory of each device that has elements of them."""
        chunks, longest = self._chunks_of(slots), self._model_buffer.longest
        copies: list[Copy] = []
        for staging in self._stagings:
            runs: list[list[int]] = []  # first row, first slot and number of adjacent slots, which take one copy
            for row, at in staging.rows_of(chunks):
                if runs and slots[at] == runs[-1][1] + runs[-1][2]:
                    runs[-1][2] += 1
                else:
                    runs.append([row, slots[at], 1])
            for row, slot, count in runs:
                target = staging.memory[row * longest : (row + count) * longest]
                copies.append((target, self._deltas[slot * longest : (slot + count) * longest]))
        return self._engine.to_device(copies)

    def _add_deltas(self, chunks: Sequence[int]) -> frozenset[int]:
        """Add the deltas of `chunks`, which `_copy_deltas` has brought to the staging memory, to the model.

        A contiguous fp32 tensor just gets its deltas added. For any other tensor, the sums also replace the deltas in
        the staging memory, as fp32 in row-major order, and are published from there. That way the daemon sees what a
        16-bit tensor has lost to rounding, and can hand that out again with the next delta.

        Returns the indices of these other tensors, including those whose elements only another rank holds. Allocates no
        memory on a device. The result does not depend on which chunks are added together.
        """
        longest = self._model_buffer.longest
        batches = [_Additions() for _ in self._stagings]
        for staging, additions in zip(self._stagings, batches, strict=True):
            places = (ChunkPlace(chunks[at], row * longest, row * longest) for row, at in staging.rows_of(chunks))
            for span in staging.spans.of(places):
                tensor, deltas = self._tensors[span.ordinal], staging.memory[span.row : span.row + span.length]
                if self.on_delta is not None:
                    self.on_delta(tensor, span.first, deltas)
                additions.include(tensor, span, deltas, is_variance=self._entries[span.ordinal].is_variance)
        for additions in batches:  # only now: if `on_delta` runs out of memory, no device may have its deltas yet
            additions.add()
        return frozenset(at for at in self._stagings[0].spans.tensors_in(chunks) if not _is_plain(self._tensors[at]))

    def _copy_chunks(self, slots: Sequence[int], summed: Collection[int]) -> Ticket:
        """Start copying this rank's part of chunks to these slots; `update_chunk` says which chunk goes to each slot.

        summed: the indices of the tensors to copy from the staging memory instead of from the model, as `_add_deltas`
            returned them. The chunks must then be those of that call, in the same order.
        """
        chunks, longest = [self._model_buffer.update_chunk.item(slot) for slot in slots], self._model_buffer.longest
        copies: list[Copy] = []
        for staging in self._stagings:
            places = (ChunkPlace(chunks[at], slots[at] * longest, row * longest) for row, at in staging.rows_of(chunks))
            for span in staging.spans.of(places):
                if not self._publishes[span.ordinal]:
                    continue
                if span.ordinal in summed:
                    sums = staging.memory[span.row : span.row + span.length]
                    copies.append((self._updates[span.slot : span.slot + span.length], sums))
                else:
                    copies += self._copies_from_model(span)
        return self._engine.to_host(copies)

    def _copies_from_model(self, span: Span) -> Iterator[Copy]:
        """Yield the copies that bring one span from the model to its slot."""
        tensor, at = self._tensors[span.ordinal], span.slot
        # A 16-bit tensor is copied in its own dtype, to separate slots; the daemon converts it to fp32.
        target = self._half_precision_updates.view(tensor.dtype) if tensor.itemsize < 4 else self._updates
        for view in views(tensor, span.first, span.last):
            flat = view if _is_plain(tensor) else view.to(target.dtype).contiguous().view(-1)
            yield target[at : at + flat.numel()], flat
            at += flat.numel()


def _copy_by_dtype(targets: Sequence[torch.Tensor], sources: Sequence[torch.Tensor]) -> None:
    """Copy each source to its target, with one call for each pair of dtypes.

    On CUDA, `_foreach_copy_` of older versions of torch treats all targets as having the dtype of the first one
    (github.com/pytorch/pytorch/pull/173531), which corrupts a model that has both float16 and bfloat16.
    """
    groups: dict[tuple[torch.dtype, torch.dtype], tuple[list[torch.Tensor], list[torch.Tensor]]] = {}
    for target, source in zip(targets, sources, strict=True):
        group_targets, group_sources = groups.setdefault((target.dtype, source.dtype), ([], []))
        group_targets.append(target)
        group_sources.append(source)
    for group_targets, group_sources in groups.values():
        torch._foreach_copy_(group_targets, group_sources)


def _is_plain(tensor: torch.Tensor) -> bool:
    """Return whether a tensor has the format of the model buffer: fp32, contiguous in row-major order."""
    return tensor.dtype is torch.float32 and tensor.is_contiguous()
