"""Find the parts of a model's tensors that make up given chunks of the model buffer.

The model buffer holds all tensors as one flat vector, which is cut into chunks. So a chunk may cover several tensors,
and a tensor several chunks. A *span* is a range of elements of one tensor. Adjacent spans are joined, so that as few
copies as possible are needed.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import torch

from adpsgd_node.model_buffer.layout import ELEMENT_BYTES, Layout
from adpsgd_node.trainer.tensors.sharded import is_sharded, local_part

MAX_COPY_BYTES = 32 << 20
"""Longest span that joining may produce. A small copy by the script, as in `loss.item()`, waits for at most one
span."""


class ChunkPlace(NamedTuple):
    """Where a chunk lies on both sides of a copy: in the model buffer and on the device."""

    chunk: int
    slot: int
    """Offset of the chunk in the model buffer's slots, through which trainer and daemon pass chunks; in elements."""
    row: int
    """Offset of the chunk in the staging memory on the device, in elements."""


@dataclass(frozen=True, slots=True)
class Span:
    """Elements [first, last) of this rank's part of one tensor, in row-major order."""

    ordinal: int
    """Index of the tensor, in the order of the model buffer."""
    first: int
    last: int
    slot: int
    """Offset of the first element in the slots of the model buffer, in elements."""
    row: int
    """Offset of the first element in the staging memory on the device, in elements."""

    @property
    def length(self) -> int:
        return self.last - self.first


class Spans:
    """Finds the spans of chunks for one rank, which may hold only a part of each tensor."""

    def __init__(self, layout: Layout, ranges: Sequence[tuple[int, int]]) -> None:
        """Cut the chunks of `layout` down to the elements that this rank holds.

        ranges: for each tensor, the elements [first, last) that this rank holds.
        """
        self._whole = layout.parts()
        self._parts: list[list[tuple[int, int, int, int]]] = [[] for _ in self._whole]
        """For each chunk, this rank's spans: the tensor's index, first, last, and the offset in the chunk."""
        for own, parts in zip(self._parts, self._whole, strict=True):
            for ordinal, first, last, at in parts:
                low, high = ranges[ordinal]
                start, stop = max(first, low), min(last, high)
                if start < stop:
                    own.append((ordinal, start - low, stop - low, at + start - first))

    def has(self, chunk: int) -> bool:
        """Return whether this rank has elements of a chunk."""
        return bool(self._parts[chunk])

    def tensors_in(self, chunks: Iterable[int]) -> set[int]:
        """Return the indices of the tensors of which any rank has elements in these chunks."""
        return {part.ordinal for chunk in chunks for part in self._whole[chunk]}

    def of(self, places: Iterable[ChunkPlace]) -> Iterator[Span]:
        """Yield the spans of the chunks at these places, with adjacent spans of a tensor joined."""
        most = MAX_COPY_BYTES // ELEMENT_BYTES
        span: Span | None = None
        for chunk, slot, row in places:
            for ordinal, first, last, at in self._parts[chunk]:
                if (
                    span is not None
                    and (ordinal, first) == (span.ordinal, span.last)
                    and (slot + at, row + at) == (span.slot + span.length, span.row + span.length)
                    and last - span.first <= most
                ):
                    span = Span(ordinal, span.first, last, span.slot, span.row)
                    continue
                if span is not None:
                    yield span
                span = Span(ordinal, first, last, slot + at, row + at)
        if span is not None:
            yield span


def views(tensor: torch.Tensor, first: int, last: int) -> list[torch.Tensor]:
    """Return views of the elements [first, last) of a tensor, counted in row-major order.

    A contiguous tensor gives one flat view; any other may give several views.

    The elements of a sharded tensor are counted within this rank's rows. These rows are looked up at each call: in
    versions of torch before pull request 163130, the first forward pass moves the rows of some ranks to other memory.
    """
    own = local_part(tensor) if is_sharded(tensor) else tensor
    data = own.data  # has its own version counter, so an autograd graph of the script sees no in-place change
    if data.is_contiguous():
        return [data.view(-1)[first:last]]
    return [data[box] for box in _boxes(tuple(data.shape), first, last)]


def _boxes(shape: tuple[int, ...], first: int, last: int) -> Iterator[tuple[slice, ...]]:
    """Yield slices that cut the elements [first, last) of an array into rectangular blocks, in row-major order."""
    if first >= last:
        return
    if not shape:
        yield ()
        return
    # The range is the end of one row, then whole rows, then the beginning of one row. Each of the three may be empty.
    size = math.prod(shape[1:])
    row, stop = first // size, last // size
    if first % size:
        end = min(last, (row + 1) * size)
        for rest in _boxes(shape[1:], first - row * size, end - row * size):
            yield slice(row, row + 1), *rest
        row += 1
    if row < stop:
        yield slice(row, stop), *(slice(0, side) for side in shape[1:])
    if last % size and row <= stop:
        for rest in _boxes(shape[1:], 0, last - stop * size):
            yield slice(stop, stop + 1), *rest
