"""Give a pass for each epoch to a loader that cuts its epochs from one endless iterator.

`InfiniteDataLoader` of ultralytics and `MultiEpochsDataLoader` of timm do that to keep their workers alive. But a node
has only a part of each epoch, so such a loader would read on into the run's next epochs.

These loaders are recognized by what they do: a loader has a length, its sampler goes on beyond that length, and it
keeps the iterator that torch has given it. In place of that iterator, the loader gets an `EpochFeed`, which ends with
each pass. The loader's own `__iter__` still runs, as it may change the batches.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from typing import Any

from torch.utils.data import DataLoader, IterableDataset

from adpsgd_node.trainer.data.sampler_epochs import CutSampler, exceeds, is_of_torch, length_of
from adpsgd_node.trainer.loader import AssignedBatches

_FEED = "_adpsgd_feed"
"""Attribute in which a loader keeps its `EpochFeed`, or None if it needs none. It is missing until that is known."""


class _PassEnded(StopIteration):
    """Ends the loader's own `__iter__`, which expects further batches."""


class EpochFeed:
    """The iterator that such a loader keeps. It yields the batches of the pass that the script is reading."""

    def __init__(self) -> None:
        self._batches: Iterator[Any] | None = None
        """The iterator of torch for that pass, while the loader's own `__iter__` runs."""
        self.outside: Iterator[Any] = iter(())
        """Yields the batches for a script that reads the loader's kept iterator itself."""

    def __iter__(self) -> EpochFeed:
        return self

    def __next__(self) -> Any:
        try:
            return next(self.outside if self._batches is None else self._batches)
        except StopIteration:
            raise _PassEnded from None

    def __reduce__(self) -> Any:
        return EpochFeed, ()  # a worker process may get the loader, but never reads it

    def through(self, own_iter: Callable[[], Iterator[Any]], batches: Iterator[Any]) -> Iterator[Any]:
        """Yield what the loader's own `__iter__` makes of these batches, until either of the two ends."""
        own = None
        while True:
            self._batches = batches
            try:
                own = own_iter() if own is None else own
                batch = next(own)
            except StopIteration:
                return
            except RuntimeError as error:  # what Python makes of a `StopIteration` in a generator
                if isinstance(error.__cause__, _PassEnded):
                    return
                raise
            finally:
                self._batches = None
            yield batch


def feed_of(loader: DataLoader[Any], own_iter: Callable[[], Iterator[Any]] | None = None) -> EpochFeed | None:
    """Return the feed of a loader with an `__iter__` of its own; None if the loader keeps no endless iterator.

    own_iter: calls that `__iter__`. None if the loader is asking torch for an iterator. A loader that does so before
        its first pass, as in its constructor, keeps that iterator.
    """
    fields, name = vars(loader), "sampler" if loader.batch_sampler is None else "batch_sampler"
    if _FEED not in fields:
        fields[_FEED] = None
        if length := _length_of_cut(loader, fields.get(name)):
            fields[_FEED] = EpochFeed()
            if own_iter is None or _is_kept(fields[_FEED], own_iter):
                fields[name] = CutSampler(fields[name], length, loader.dataset)
            else:
                fields[_FEED] = None
    return fields[_FEED]  # type: ignore[no-any-return]


def _length_of_cut(loader: DataLoader[Any], sampler: Any) -> int:
    """Return the length of a loader whose sampler goes on far beyond that length; 0 for any other loader."""
    if isinstance(loader.dataset, IterableDataset) or isinstance(sampler, AssignedBatches) or is_of_torch(sampler):
        return 0
    try:
        length = length_of(loader) or 0
    except AttributeError:  # its constructor has not ended
        return 0
    return length if length and exceeds(sampler, loader.dataset, length) else 0


def _is_kept(feed: EpochFeed, own_iter: Callable[[], Iterator[Any]]) -> bool:
    """Return whether a loader still refers to its iterator, in whatever way, after a pass without batches."""
    before = sys.getrefcount(feed)
    next(feed.through(own_iter, iter(())), None)
    return sys.getrefcount(feed) > before
