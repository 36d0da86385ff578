"""Compute what torch's samplers yield if they do not shuffle, so that an epoch needs no list of its indices.

A list takes about 85 bytes for each index, and data that is shuffled already often has hundreds of millions of rows.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from torch.utils.data import BatchSampler, DistributedSampler, SequentialSampler


class Computed(Sequence[Any]):
    """A sequence that computes each item from its index."""

    def __init__(self, length: int, item: Callable[[int], Any]) -> None:
        self._indices, self._item = range(length), item

    def __len__(self) -> int:
        return len(self._indices)

    def __getitem__(self, index: int | slice) -> Any:
        if isinstance(index, slice):
            return list(map(self._item, self._indices[index]))
        return self._item(self._indices[index])


class EvenStarts(Computed):
    """The offsets of an epoch's batches, followed by the epoch's size, if all batches but the last are equally long."""

    def __init__(self, batch: int, samples: int, size: int) -> None:
        """Spread `samples`, in batches of `batch`, over the `size` positions that each epoch of the run has."""
        super().__init__(-(-samples // batch) + 1, lambda number: min(number * batch, samples) * size // samples)
        self._batch, self._samples, self._size = batch, samples, size

    def batch_at(self, offset: int) -> int:
        """Return the number of the last batch that begins at or before `offset`."""
        return ((offset + 1) * self._samples - 1) // (self._batch * self._size)


def ordered_items(sampler: Any) -> Computed | None:
    """Return what a sampler would yield at present; None unless it is known to yield its indices in order.

    A subclass may yield anything, so only the exact types count.
    """
    try:
        items = _items(sampler)
        return None if items is None else Computed(len(items), items.__getitem__)
    except (TypeError, NotImplementedError, OverflowError):  # the data set has no length, or the range is endless
        return None


def _items(sampler: Any) -> Sequence[Any] | None:
    if type(sampler) is range:
        return sampler
    if type(sampler) is SequentialSampler:
        return range(len(sampler))
    if type(sampler) is DistributedSampler and not sampler.shuffle:
        rank, ranks, size = sampler.rank, sampler.num_replicas, len(sampler.dataset)  # type: ignore[arg-type]
        # The sampler starts again at index 0 until all ranks have equally many samples.
        return Computed(len(sampler), lambda number: (rank + number * ranks) % size)
    if type(sampler) is BatchSampler and (inner := _items(sampler.sampler)) is not None:
        batch = sampler.batch_size
        return Computed(len(sampler), lambda number: list(inner[number * batch : (number + 1) * batch]))
    return None
