"""Serve a pass that begins before the script has joined, and may turn out to be its first training pass."""

from __future__ import annotations

import inspect
import itertools
import threading
import time
from collections.abc import Callable, Iterator
from types import FrameType
from typing import Any

from torch.utils.data import DataLoader, IterableDataset

from adpsgd_node.auto.data.loaders import Iterate
from adpsgd_node.auto.loops.stack import Reading, place_of_reading
from adpsgd_node.model_buffer.header import DataParallelRank
from adpsgd_node.source.frames import frames, running_frames
from adpsgd_node.source.loops import loops_around_pass
from adpsgd_node.source.syntax import is_at_header
from adpsgd_node.trainer.data.order import ALONE, is_sharded, length_of, order_of
from adpsgd_node.trainer.data.pass_iterator import PassIterator
from adpsgd_node.trainer.data.prefetching import Loading
from adpsgd_node.trainer.data.sampler_epochs import unconsumed
from adpsgd_node.trainer.data.shard import samples_in
from adpsgd_node.trainer.loader import index_sampler, indexed_by
from adpsgd_node.trainer.ranks.rank import this_rank


class EarlyPass(PassIterator):
    """The iterator of a pass that begins before the script has joined."""

    def __init__(
        self, loader: DataLoader[Any], iterate: Iterate, run: str, handed_out: Callable[[EarlyPass], None]
    ) -> None:
        """run: the run's name, from which the order follows. handed_out: is called after each batch."""
        super().__init__(loader)
        self.iterate = iterate
        self.began = 0
        """When the script asked for the first batch, by `time.monotonic_ns`."""
        self.reading: Reading = []
        """Where the script took the first batch."""
        self.is_looped_over = False
        """Whether a `for` loop took that batch, and not a call of `next`."""
        self.is_read_directly = False
        """Whether no code that could read ahead is between that loop and this iterator."""
        self.around = loops_around_pass()
        self.handed = 0
        """Number of batches that the pass has yielded before the script joined."""
        self.rows = 0
        """The rows in the latest of these; 0 if they are not known."""
        self.rest: PassIterator | None = None
        """Yields the further batches once this pass has turned out to be a training pass; None before."""
        self._run = run
        self._handed_out = handed_out
        self._thread = threading.get_ident()

    def _take(self) -> Any:
        if self.rest is not None:
            self._batches = self.rest  # ends the workers of the earlier iterator
            return next(self.rest)
        if self._batches is None:
            self.began = time.monotonic_ns()
            self._batches = _early_batches(self.loader, self.iterate, self._run)
            self.reading = place_of_reading()
            reader = running_frames()[:1]
            self.is_looped_over = any(is_at_header(loop, running.line) for running in reader for loop in running.loops)
            self.is_read_directly = self.is_looped_over and _is_called_directly(reader[0].frame)
            if self._thread != threading.get_ident():  # a prefetching thread has begun the pass
                self.around = loops_around_pass()
        batch = next(self._batches)
        self.handed, self.rows = self.handed + 1, samples_in(batch) or 0
        self._handed_out(self)
        return batch

    @property
    def batches(self) -> Iterator[Any]:
        """The iterator that has yielded the batches so far."""
        assert self._batches is not None, "the pass has begun"
        return self._batches

    def load_ahead(self) -> Loading | None:
        return None if self.rest is None else self.rest.load_ahead()


def _is_called_directly(caller: FrameType) -> bool:
    """Return whether only the node and progress bars are between a function and the present call."""
    between = itertools.takewhile(lambda frame: frame is not caller, frames())
    packages = {str(frame.f_globals.get("__name__")).partition(".")[0] for frame in between}
    is_generator = bool(caller.f_code.co_flags & inspect.CO_GENERATOR)
    return packages <= {"adpsgd_node", "tqdm"} and not is_generator


def _early_batches(loader: DataLoader[Any], iterate: Iterate, run: str) -> Iterator[Any]:
    """Begin a pass before the script has joined, in the order of the run's first epoch.

    The pass keeps the loader's own order if the data is a stream, if the sampler is empty or endless, or if the
    node has several ranks among which the sampler does not divide the data.
    """
    rank = this_rank()
    place, sampler = ALONE if rank is None else DataParallelRank(rank.number, rank.count), index_sampler(loader)
    if isinstance(loader.dataset, IterableDataset) or length_of(sampler) == 0:
        return iterate(loader)
    order = order_of(loader, sampler, run, place)
    keeps_order = order.endless or (place.count > 1 and not is_sharded(sampler, place.count))
    if (indices := unconsumed(sampler) if keeps_order else order.whole(0)) is sampler:
        return iterate(loader)
    with indexed_by(loader, indices):
        return iterate(loader)
