"""Find the pieces of a model's tensors that lie in given chunks, joined into as few as possible."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import torch

from adpsgd_node.model_buffer.layout import ELEMENT_BYTES, Layout
from adpsgd_node.trainer.model.sharded import is_sharded, local_part

MAX_COPY_BYTES = 32 << 20
"""Longest piece. A small copy of the script, such as `loss.item()`, waits for at most one piece."""


class ChunkPlace(NamedTuple):
    """Where a chunk is copied from and to."""

    chunk: int
    slot: int
    """Offset of the chunk in the slots of the model buffer, in elements."""
    row: int
    """Offset of the chunk in the staging memory on the device, in elements."""


@dataclass(frozen=True, slots=True)
class Span:
    """Elements [first, last) of this rank's part of one tensor, in row-major order."""

    ordinal: int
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
    """Finds the spans that one rank has of a layout."""

    def __init__(self, layout: Layout, ranges: Sequence[tuple[int, int]]) -> None:
        """ranges: for each tensor, the elements [first, last) that this rank has."""
        self._whole = layout.parts()
        self._parts: list[list[tuple[int, int, int, int]]] = [[] for _ in self._whole]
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
    """Return elements [first, last) of a tensor, in row-major order, as one view, or several if not contiguous.

    Of a sharded tensor, they are counted in this rank's rows. Those are looked up each time: in versions of torch
    before pull request 163130, the first forward pass moves the rows of some ranks to other memory.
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
