"""Copy one rank's part of a model to and from the model buffer, and add the deltas of exchanges to that part.

Trainer and daemon pass chunks of the model to each other in the model buffer's *slots*, one chunk in each. Deltas are
copied from their slots to staging memory on the device, and are added to the model there. To *publish* a chunk is to
copy its current values to a slot, from which the daemon takes them.

Every rank copies in the same way. Rank 0, which may be the only rank, decides when (`StagedReplica`), and passes its
decisions as orders to the other ranks (`FollowingReplica`). A rank holds either the whole model, or its own rows of the
tensors that `fully_shard` (FSDP2) has sharded. Each rank publishes its own rows, and rank 0 also publishes the tensors
that all ranks hold.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from enum import IntEnum

import numpy as np
import torch

from adpsgd_node.core.tensor import Segment
from adpsgd_node.model_buffer import StagedModelBuffer
from adpsgd_node.model_buffer.base import Vector
from adpsgd_node.trainer.device.copy_engine import Copy, CopyEngine, Ticket
from adpsgd_node.trainer.device.replica import Replica, moved_error
from adpsgd_node.trainer.device.spans import ChunkPlace, Spans, views
from adpsgd_node.trainer.model.inventory import Inventory
from adpsgd_node.trainer.model.sharded import is_sharded, local_part, own_elements


class Order(IntEnum):
    """An operation that rank 0 has done with a batch of slots, and that the other ranks must repeat."""

    ADD = 0
    """Add the deltas in these slots."""
    PUBLISH = 1
    """Copy chunks to these slots."""
    PUBLISH_SUMS = 2
    """Like `PUBLISH`, for the chunks of the last `ADD`, but copy the fp32 sums that it left in the staging memory."""


class CopyingReplica(Replica):
    """One rank's part of the exchanged tensors, which stay where the script has put them."""

    def __init__(
        self, inventory: Inventory, model_buffer: StagedModelBuffer, engine: CopyEngine, rows: int, rank: int
    ) -> None:
        """Allocate the staging memory on the model's device.

        engine: copies from and to the model buffer.
        rows: number of chunks for which the staging memory has room.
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
        self._spans = Spans(model_buffer.layout, [own_elements(tensor) for tensor in self._tensors])
        self._publishes = [not rank or is_sharded(tensor) for tensor in self._tensors]
        """For each tensor, whether this rank publishes it."""
        self._original_forms = [(tensor.shape, tensor.dtype, tensor.device) for tensor in self._tensors]
        self._addresses: list[int] = []
        """The tensors' addresses at the last full check, which is repeated only when an address changes."""
        self._arrivals = torch.zeros(rows * model_buffer.longest, dtype=torch.float32, device=inventory.device)
        """The staging memory on the device: `rows` rows, each for the delta of one chunk."""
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

    def release(self) -> None:
        """Free the staging memory on the device. The model's tensors stay as they are."""
        try:
            self._engine.close()
        finally:
            self._arrivals = torch.empty(0, dtype=torch.float32, device="cpu")

    def _load(self, values_of: Callable[[int], Vector]) -> None:
        """Set this rank's part of the model to the values that `values_of` returns for each chunk."""
        for chunk in filter(self._spans.has, range(len(self._model_buffer.layout.chunks))):
            stored = torch.from_numpy(values_of(chunk))
            for span in self._spans.of([ChunkPlace(chunk, 0, 0)]):
                at = span.slot
                for view in views(self._tensors[span.ordinal], span.first, span.last):
                    view.copy_(stored[at : at + view.numel()].view(view.shape))
                    at += view.numel()
        self._clamp_variances()

    def _check_replaced(self) -> None:
        """Adapt to buffers that the script has replaced, and to parameters that it has given other memory.

        Raises `ModelError` if a parameter is another object, or if a tensor has another shape, dtype or device.
        """
        if self._own:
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
        return (current.shape, current.dtype, current.device) == self._original_forms[ordinal]

    def _chunks_of(self, slots: Sequence[int]) -> list[int]:
        """Return for each of these slots the chunk to which its delta belongs."""
        return [int(self._model_buffer.delta_chunk[slot]) for slot in slots]

    def _copy_deltas(self, slots: Sequence[int]) -> Ticket:
        """Start copying the deltas in these slots to `_arrivals`, the n-th slot to the n-th row.

        Skips the deltas of chunks of which this rank holds no element.
        """
        longest = self._model_buffer.longest
        runs: list[tuple[int, int]] = []  # rows [first, last) whose slots are adjacent, so that one copy does for all
        for row, chunk in enumerate(self._chunks_of(slots)):
            if self._spans.has(chunk):
                adjacent = runs and runs[-1][1] == row and slots[row] == slots[row - 1] + 1
                runs.append((runs.pop()[0] if adjacent else row, row + 1))
        copies: list[Copy] = []
        for first, last in runs:
            at, source, length = first * longest, slots[first] * longest, (last - first) * longest
            copies.append((self._arrivals[at : at + length], self._deltas[source : source + length]))
        return self._engine.to_device(copies)

    def _add_deltas(self, chunks: Sequence[int]) -> frozenset[int]:
        """Add the deltas in `_arrivals`, which has a row for each of `chunks`, to the model.

        A contiguous fp32 tensor just gets its deltas added. For any other tensor, the sums also replace the deltas in
        `_arrivals`, as fp32 in row-major order, and are published from there. That way the daemon sees what a 16-bit
        tensor has lost to rounding, and can hand that out again with the next delta.

        Returns the indices of these other tensors, including those whose elements only another rank holds. Allocates no
        memory on the device. The result does not depend on which chunks are added together.
        """
        summed = frozenset(at for at in self._spans.tensors_in(chunks) if not _is_plain(self._tensors[at]))
        # Three groups, each with a list of views of tensors and a list of the deltas for these views:
        plain: tuple[list[torch.Tensor], list[torch.Tensor]] = ([], [])  # fp32: added to the tensor
        narrow: tuple[list[torch.Tensor], list[torch.Tensor]] = ([], [])  # 16 bits: the fp32 sum is rounded
        other: tuple[list[torch.Tensor], list[torch.Tensor]] = ([], [])  # fp64, or fp32 in another memory layout
        variances: list[torch.Tensor] = []
        longest = self._model_buffer.longest
        for span in self._spans.of(ChunkPlace(chunk, row * longest, row * longest) for row, chunk in enumerate(chunks)):
            tensor, at = self._tensors[span.ordinal], span.row  # at: where its deltas begin in `_arrivals`
            if self.on_delta is not None:
                self.on_delta(tensor, span.first, self._arrivals[at : at + span.length])
            tensors, added = plain if span.ordinal not in summed else narrow if tensor.itemsize < 4 else other
            for view in views(tensor, span.first, span.last):
                tensors.append(view)
                delta = self._arrivals[at : at + view.numel()]
                added.append(delta if view.dim() == 1 else delta.view(view.shape))
                at += view.numel()
                if self._entries[span.ordinal].is_variance:
                    variances.append(added[-1] if tensor.itemsize < 4 else view)
        for tensors, added in (plain, other):
            if tensors:
                torch._foreach_add_(tensors, added)
        narrow_tensors, narrow_deltas = narrow
        if narrow_tensors:
            torch._foreach_add_(narrow_deltas, narrow_tensors)  # the sums in fp32
        # A delta can make a running variance negative; see `_clamp_variances`.
        if variances:
            torch._foreach_clamp_min_(variances, 0.0)
        _copy_by_dtype(narrow_tensors, narrow_deltas)  # rounds the sums
        other_tensors, other_deltas = other
        _copy_by_dtype(other_deltas, other_tensors)  # these sums are published from `_arrivals`, too
        return summed

    def _copy_chunks(self, slots: Sequence[int], summed: Collection[int]) -> Ticket:
        """Start copying this rank's part of chunks to these slots; `update_chunk` says which chunk goes to each slot.

        summed: the indices of the tensors to copy from `_arrivals` instead of from the model, as `_add_deltas` returned
            them. The rows of `_arrivals` must be in the order of `slots`.
        """
        model_buffer, longest = self._model_buffer, self._model_buffer.longest
        copies: list[Copy] = []
        for span in self._spans.of(
            ChunkPlace(int(model_buffer.update_chunk[slot]), slot * longest, row * longest)
            for row, slot in enumerate(slots)
        ):
            if not self._publishes[span.ordinal]:
                continue
            tensor, at = self._tensors[span.ordinal], span.slot
            if span.ordinal in summed:
                copies.append((self._updates[at : at + span.length], self._arrivals[span.row : span.row + span.length]))
                continue
            # A 16-bit tensor is copied in its own dtype, to separate slots; the daemon converts it to fp32.
            target = self._half_precision_updates.view(tensor.dtype) if tensor.itemsize < 4 else self._updates
            for view in views(tensor, span.first, span.last):
                flat = view if _is_plain(tensor) else view.to(target.dtype).contiguous().view(-1)
                copies.append((target[at : at + flat.numel()], flat))
                at += flat.numel()
        return self._engine.to_host(copies)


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
