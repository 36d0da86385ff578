"""Give Lightning's data fetcher this node's part of the data, and copies of the last batch for dry iterations."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from typing import Any

from torch.utils.data import DataLoader

from adpsgd_node.trainer.dry.batch_copies import BatchCopies
from adpsgd_node.trainer.dry.iterations import ITERATIONS
from adpsgd_node.trainer.loader import NO_BATCH, plain_loader
from adpsgd_node.trainer.loop import Loop


class FitBatches:
    """Takes the place of the `CombinedLoader` in a Trainer's data fetcher, whose own methods count the batches."""

    def __init__(self, trainer: Any, loop: Loop, next_batch: Callable[[], Any]) -> None:
        """Begin the fetcher's pass again, as Lightning has drawn batches before the loaders were assigned.

        next_batch: returns what `real` or `copy` returns, or raises `StopIteration`.
        """
        self.loaders = trainer.fit_loop._combined_loader
        self.has_ended = False
        """Whether the loaders are known to have no further batch in this epoch."""
        self._trainer = trainer
        self._loop = loop
        self._next_batch = next_batch
        self._copies = BatchCopies()
        self._batches: Iterator[Any] = iter(())
        self._ahead: list[Any] = []
        """The next batch of a stream without a length, which is read ahead to find the last one."""
        self._handed = self._taken = 0
        """The batches of this epoch, and the real ones among them."""
        self._is_continued = False
        """Whether the pass over the loaders has begun in an earlier epoch."""
        fetcher = trainer.fit_loop._data_fetcher
        fetcher.prefetch_batches = 0  # a batch is chosen only when its iteration begins
        fetcher.setup(self)
        iter(fetcher)

    # What the fetcher calls

    def __iter__(self) -> FitBatches:
        self._is_continued = self._continues_pass()
        if not self._is_continued:
            self._batches = iter(self.loaders)
        self._ahead = []
        self._handed = self._taken = 0
        self.has_ended = False
        return self

    def __next__(self) -> tuple[Any, int, int]:
        """Return a batch, its index, and the index of its loader."""
        batch = self._next_batch()
        self._handed += 1
        return batch, self._trainer.fit_loop._data_fetcher.fetched, 0

    def __len__(self) -> int:
        return len(self.loaders)

    def reset(self) -> None:
        self.loaders.reset()

    def __reduce__(self) -> Any:
        return next, (iter([self.loaders]),)  # a copy of the Trainer gets the plain loaders

    # Batches

    @property
    def can_repeat(self) -> bool:
        """Whether the next step may be dry. Each epoch has a pass over the data set, whose number is the epoch's."""
        return self.can_copy and (self._taken > 0 or self._loop.passes.shape is None)

    @property
    def can_copy(self) -> bool:
        return self._copies.has_batch

    @property
    def left(self) -> float:
        """The most real batches that this epoch may still have."""
        shape, this = self._loop.passes.shape, self._loop.passes.current
        if shape is None or this is None or not self._taken or shape.endless or self._length > shape.length:
            return math.inf
        return shape.length - self._taken

    def real(self, *, remembers: bool) -> Any:
        """Return the next batch of the loaders, or `NO_BATCH`. remembers: whether a dry iteration may follow."""
        with ITERATIONS.passing():
            batch = self._ahead.pop() if self._ahead else self._read()
            if batch is NO_BATCH:
                return batch
            if self._length == math.inf and (following := self._read()) is not NO_BATCH:
                self._ahead.append(following)
        self._taken += 1
        if remembers or not self.can_copy:
            self._copies.keep(batch)
        return batch

    def copy(self) -> Any:
        return self._copies.copy()

    @property
    def _length(self) -> float:
        return float(self._trainer.num_training_batches)

    def _read(self) -> Any:
        # Beside a second loader, Lightning would begin the first one again, or give None for its batch.
        self.has_ended |= self.left < math.inf and self._loop.data.took_last_batch()
        if self.has_ended:
            return NO_BATCH
        entry = next(self._batches, None)
        is_sized_stream = self._loop.passes.shape is None and self._length < math.inf
        if entry is None and is_sized_stream and (self._is_continued or self._loop.run().extra):
            self._is_continued = False
            self._batches = iter(self.loaders)
            entry = next(self._batches, None)
        self.has_ended = entry is None
        return NO_BATCH if entry is None else entry[0]

    def _continues_pass(self) -> bool:
        """Return whether the epoch that begins goes on with the last one's pass over data that has no indices.

        A stream skips what the run has trained only in its first pass. Data that the nodes cannot share is read in
        turn, as each node would otherwise train only on its beginning.
        """
        loop, trainer = self._loop, self._trainer
        is_limited = trainer.limit_train_batches != 1.0
        if loop.passes.shape is not None or is_limited or self.has_ended or self._length == math.inf:
            return False
        if isinstance(plain_loader(self.loaders.flattened[0]), DataLoader):
            return self._taken > 0 and not loop.steps.made
        return self._taken < self._handed or self._is_continued
