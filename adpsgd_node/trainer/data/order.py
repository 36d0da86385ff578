"""Map positions of the run to the batches of a script's loader, in the same way on all nodes."""

from __future__ import annotations

import bisect
import contextlib
import copy
import functools
import itertools
import random
from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence, Sized
from typing import Any

import numpy as np
import torch
from torch.utils.data import BatchSampler, DataLoader, Dataset, DistributedSampler, RandomSampler

from adpsgd_node.core.dealing.order import EpochPermutations
from adpsgd_node.core.dealing.ranges import Ranges
from adpsgd_node.errors import ConfigError
from adpsgd_node.plane.place import DataParallelRank
from adpsgd_node.trainer.data.data_seed import seed_of
from adpsgd_node.trainer.data.dealt_samples import Positions
from adpsgd_node.trainer.randomness import seeded

Spans = tuple[range, ...]
"""The positions of one batch."""

ALONE = DataParallelRank(0, 1)
BLOCK = 2048
"""Positions whose samples are computed at once."""
MAX_LISTED = 1 << 24
"""A sampler that yields more samples than this, and than 64 times its data set, counts as endless."""
MAX_WRAPPERS = 8
"""Most nested wrappers around a loader or sampler."""
DIGESTED_BATCHES = 64
"""Batches at the beginning of the first epoch by which nodes compare their samplers."""
_EPOCH_NAMES = ("epoch", "_epoch")
"""Attributes in which samplers keep the argument of `set_epoch`."""


class Order(ABC):
    """The batches of each epoch. With several ranks, a batch is that of the node, of which each rank gets a part."""

    size: int
    """Positions in an epoch."""
    batch: int
    """Positions in a usual batch."""
    length: int
    """Batches in an epoch of one machine."""
    endless = False
    """Whether the script's sampler never ends, so that its passes do not end with an epoch."""
    digest = 0
    """Identifies the order, for a comparison with other nodes."""

    @abstractmethod
    def cut(self, positions: Positions) -> Spans:
        """Remove and return the positions of the next batch; there must be one, and `skip` was called."""

    @abstractmethod
    def skip(self, positions: Positions) -> Spans:
        """Remove and return the next positions as long as no batch begins there."""

    @abstractmethod
    def indices(self, spans: Spans) -> Any:
        """Return what the sampler yields to this rank for a batch."""

    def whole(self, epoch: int, place: DataParallelRank = ALONE) -> Iterator[Any]:
        """Yield all batches of an epoch, beginning with this node's even share of them."""
        first, end = epoch * self.size, (epoch + 1) * self.size
        start = first + self.length * place.index // place.count * self.batch % self.size
        positions = Positions([range(start, end), range(first, start)])
        while self.skip(positions) or positions.ready():
            if positions.ready():
                yield self.indices(self.cut(positions))

    def share(self, cursor: int, place: DataParallelRank) -> tuple[Spans, int]:
        """Divide the batches from position `cursor` on evenly; return this node's next, and the position after all."""
        positions, batches = Positions([range(cursor, cursor + (place.count + 2) * self.size)]), []
        for _ in range(place.count):
            self.skip(positions)
            batches.append(self.cut(positions))
        self.skip(positions)
        return batches[place.index], positions.first() or 0


class ShuffledOrder(Order):
    """Each sample once an epoch, at random. Any positions make up a batch, so nodes may have different batch sizes."""

    def __init__(
        self, size: int, batch: int, run: str, rank: DataParallelRank = ALONE, *, drop_last: bool = False
    ) -> None:
        """batch: samples in a batch of one rank. run: the run's name. rank: this one's place among the ranks."""
        self.size, self.batch = size, batch * rank.count
        self._drops = drop_last and size >= self.batch
        self._tail = size % self.batch
        """Samples in the last batch of an epoch, if that is not full."""
        self.length = size // self.batch + (self._tail > 0 and not self._drops)
        self.digest = seed_of("shuffled", size)
        self._rank = rank
        self._run = run
        passes = EpochPermutations(size, seed_of(run))
        self._block = functools.lru_cache(maxsize=4)(
            lambda start: passes.samples(Ranges(((start, start + BLOCK),))).tolist()
        )
        self._even = functools.lru_cache(maxsize=2)(self._even_order)

    def cut(self, positions: Positions) -> Spans:
        missing = self._tail if self._at_tail(positions) else self.batch
        spans = []
        while missing and positions.ready():
            spans.append(positions.take(missing))
            missing -= len(spans[-1])
        return tuple(spans)

    def skip(self, positions: Positions) -> Spans:
        return (positions.take(self._tail),) if self._drops and self._at_tail(positions) else ()

    def share(self, cursor: int, place: DataParallelRank) -> tuple[Spans, int]:
        """Return every n-th position, as nodes of releases that deal no samples take them."""
        if place.count == 1:
            return super().share(cursor, place)
        epoch, offset = divmod(cursor, self.size)
        first = epoch * self.size + offset + (place.index - offset) % place.count
        whole = place.count * self.batch
        return (range(first, first + whole, place.count),), cursor + whole

    def indices(self, spans: Spans) -> list[int]:
        """Return a batch of a size that one machine has, too: a script may fail on others, as BatchNorm on 1."""
        samples: list[int] = []
        for span in spans:
            if span.step == 1:
                samples += self._at(span.start, span.stop)
            else:
                samples += [int(self._even(position // self.size)[position % self.size]) for position in span]
        if len(samples) != (self.batch if self._drops else self._tail) and len(samples) < self.batch:
            stop = spans[-1].stop
            samples += self._at(stop, stop + self.batch - len(samples))
        samples += (samples * self._rank.count)[: -len(samples) % self._rank.count]
        return samples[self._rank.index :: self._rank.count]

    def _at(self, start: int, stop: int) -> list[int]:
        """Return the samples at these positions."""
        blocks = range(start - start % BLOCK, stop, BLOCK)
        return [one for first in blocks for one in self._block(first)[max(0, start - first) : stop - first]]

    def _at_tail(self, positions: Positions) -> bool:
        first = positions.first()
        return first is not None and self._tail > 0 and first % self.size == self.size - self._tail

    def _even_order(self, epoch: int) -> Any:
        """Return the samples of an epoch in the order of nodes that divide it evenly."""
        generator = torch.Generator("cpu").manual_seed(seed_of(self._run, "", epoch))
        return torch.randperm(self.size, generator=generator, device="cpu").numpy()


class SamplerOrder(Order):
    """The batches that the script's own sampler yields. A batch is trained by the node that has its first position."""

    def __init__(self, sampler: Any, data: Any, run: str, rank: DataParallelRank = ALONE) -> None:
        """sampler: yields batches of indices of `data`, or single indices if the loader makes no batches."""
        self._sampler = sampler
        self._data = data
        self._run = run
        self._sharded = rank.count > 1 and is_sharded(sampler, rank.count)
        """Whether each rank's sampler yields only that rank's batches."""
        self._rank = rank
        self._epoch = functools.lru_cache(maxsize=3)(self._list)
        self.size = 0
        batches, starts = self._epoch(0)
        self.size, self.length = starts[-1], len(batches)
        self.batch = starts[1] if starts[1] * self.length >= self.size else -(-self.size // self.length)
        if not self._sharded:
            first = (index for batch in self._first for index in _items(batch))
            self.digest = seed_of(self.size, *(_text(index) for index in itertools.islice(first, DIGESTED_BATCHES)))

    def cut(self, positions: Positions) -> Spans:
        return (positions.take(self._find(positions.first() or 0)[2]),)

    def skip(self, positions: Positions) -> Spans:
        spans = []
        while (first := positions.first()) is not None and not (found := self._find(first))[1]:
            spans.append(positions.take(found[2]))
        return tuple(spans)

    def indices(self, spans: Spans) -> Any:
        return self._find(spans[0].start)[0]

    def _find(self, position: int) -> tuple[Any, bool, int]:
        """Return the batch with this position, whether it begins there, and its positions from there on."""
        epoch, offset = divmod(position, self.size)
        batches, starts = self._epoch(epoch)
        number = bisect.bisect_right(starts, offset) - 1
        return batches[number], starts[number] == offset, starts[number + 1] - offset

    def _list(self, epoch: int) -> tuple[list[Any], list[int]]:
        """Return this rank's batches of an epoch, and where each begins; the last number is the epoch's end."""
        seed = seed_of(self._run, "sampler", epoch)
        with seeded(seed):
            batches = list(self._one_epoch(_reseeded(self._sampler, self._data, seed, epoch)))
        if not batches:
            raise ConfigError("the training loader yields no batch: give it more samples, or set drop_last=False")
        self._first = batches[:DIGESTED_BATCHES]
        count, lengths = self._rank.count, [max(1, len(_items(batch))) for batch in batches]
        if self._sharded:
            lengths = [length * count for length in lengths]
        elif count > 1:  # the first batches are repeated, so that all ranks have equally many
            groups = range(0, len(batches), count)
            batches = [batches[(first + self._rank.index) % len(batches)] for first in groups]
            lengths = [sum(lengths[first : first + count]) for first in groups]
        starts = list(itertools.accumulate(lengths, initial=0))
        if self.size not in (0, starts[-1]):  # this epoch has more or fewer samples than the first
            starts = [start * self.size // starts[-1] for start in starts]
        return batches, starts

    def _one_epoch(self, sampler: Any) -> Iterator[Any]:
        """Yield the batches of a sampler; of an endless one, as many samples as the data set has."""
        size, length = length_of(self._data) or MAX_LISTED, length_of(sampler)
        if length is not None and length * (getattr(sampler, "batch_size", None) or 1) <= max(MAX_LISTED, 64 * size):
            yield from sampler
            return
        for batch in sampler:
            if size <= 0:
                self.endless = True
                return
            size -= len(_items(batch))
            yield batch


def order_of(loader: DataLoader[Any], sampler: Any, run: str, rank: DataParallelRank) -> Order:
    """Return the order of a loader over a data set that has indices. sampler: its batch sampler, or else sampler."""
    for _ in range(MAX_WRAPPERS):  # those of Accelerate divide among ranks, or skip what a checkpoint has trained
        if type(sampler).__module__.startswith("accelerate.") and hasattr(sampler, "batch_sampler"):
            split, sampler = getattr(sampler, "split_batches", False), sampler.batch_sampler
            if split and _shuffles(sampler, loader.dataset, rank):
                sampler = BatchSampler(sampler.sampler, sampler.batch_size // rank.count, sampler.drop_last)
    size = length_of(loader.dataset)
    if size and loader.batch_sampler is not None and _shuffles(sampler, loader.dataset, rank):
        return ShuffledOrder(size, sampler.batch_size, run, rank, drop_last=sampler.drop_last)
    return SamplerOrder(sampler, loader.dataset, run, rank)


def is_sharded(sampler: Any, ranks: int) -> bool:
    """Return whether a sampler yields only the part of one of so many ranks."""
    names = ("num_replicas", "world_size", "num_processes")
    return any(getattr(part, name, None) == ranks for part in _nested(sampler) for name in names)


def shown_epoch(sampler: Any) -> int:
    """Return the epoch that the script has given its sampler by `set_epoch`; 0: none."""
    epochs: list[Any] = [getattr(part, name, 0) for part in _nested(sampler) for name in _EPOCH_NAMES]
    return max((epoch for epoch in epochs if type(epoch) is int), default=0)


def _shuffles(batches: Any, data: Any, rank: DataParallelRank) -> bool:
    """Return whether a batch sampler yields each sample once an epoch, in random order and in batches of one size."""
    if type(batches) is not BatchSampler:
        return False
    sampler: Any = batches.sampler
    if type(sampler) is DistributedSampler:
        return bool(sampler.shuffle) and sampler.num_replicas == rank.count and length_of(sampler.dataset) == len(data)
    plain = type(sampler) is RandomSampler or type(sampler).__name__ == "SeedableRandomSampler"  # Accelerate's
    return plain and not sampler.replacement and sampler.num_samples == length_of(sampler.data_source) == len(data)


def _nested(sampler: Any) -> Iterator[Any]:
    """Yield a sampler and the samplers inside it."""
    for _ in range(MAX_WRAPPERS):
        if sampler is None:
            return
        yield sampler
        inner = getattr(sampler, "__dict__", {})
        sampler = next((inner[name] for name in ("batch_sampler", "sampler") if inner.get(name) is not None), None)


def _reseeded(sampler: Any, data: Any, seed: int, epoch: int) -> Any:
    """Return a copy of a sampler for an epoch, so that its order does not depend on how often it was iterated."""
    values = [value for part in _nested(sampler) for value in getattr(part, "__dict__", {}).values()]
    shared = {id(value): value for value in (data, *values) if value is data or isinstance(value, Dataset)}
    with contextlib.suppress(TypeError, copy.Error):  # it holds a file or a lock: the sampler itself is used
        sampler = copy.deepcopy(sampler, shared)
    for part in _nested(sampler):
        for name, value in list(getattr(part, "__dict__", {}).items()):
            if isinstance(value, torch.Generator):
                value.manual_seed(seed)
            elif isinstance(value, random.Random | np.random.RandomState):
                value.seed(seed)
            elif isinstance(value, np.random.Generator):
                setattr(part, name, np.random.default_rng(seed))
            elif name in _EPOCH_NAMES and type(value) is int:
                setattr(part, name, epoch)
            elif name == "initial_seed":  # of Accelerate, which differs by node if the script sets no seed
                setattr(part, name, seed)
        if callable(getattr(part, "set_epoch", None)):
            part.set_epoch(epoch)
    return sampler


def _items(batch: Any) -> Sequence[Any]:
    """Return the indices in what a sampler yields."""
    return batch if isinstance(batch, list | tuple | range) or getattr(batch, "ndim", None) else [batch]


def _text(index: Any) -> str:
    """Return an index as text, if that is the same in each process."""
    return str(index) if isinstance(index, int | str | tuple | np.integer | torch.Tensor) else ""


def length_of(thing: Any) -> int | None:
    """Return the length of a sampler or data set; None: it has none."""
    try:
        return len(thing) if isinstance(thing, Sized) else None
    except (TypeError, NotImplementedError, OverflowError):
        return None
