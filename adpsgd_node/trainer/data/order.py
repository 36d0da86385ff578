"""Map positions of the run to the batches of a script's loader, in the same way on all nodes.

Position p is entry `p % size` in the order of epoch `p // size`. Daemons share out positions and know nothing of the
data, so each node must derive the same order, from the run's name and seed.

`order_of` chooses the implementation: `ShuffledOrder` replaces a sampler that only shuffles, and `SamplerOrder` follows
any other sampler of the script.

A script may change its data or its sampler between two passes. All epochs of a run have equally many positions, so the
batches of a longer or shorter epoch are spread over the positions of the first.
"""

from __future__ import annotations

import bisect
import copy
import functools
import itertools
from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
import torch
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, RandomSampler

from adpsgd_node.core.assignment.order import EpochPermutations
from adpsgd_node.core.assignment.order_seed import SEEDS
from adpsgd_node.core.assignment.ranges import Ranges
from adpsgd_node.errors import ConfigError
from adpsgd_node.model_buffer.header import DataParallelRank
from adpsgd_node.trainer.data.assigned_samples import Positions
from adpsgd_node.trainer.data.ordered_indices import Computed, EvenStarts, ordered_items
from adpsgd_node.trainer.data.sampler_epochs import (
    DIGESTED_BATCHES,
    EPOCH_NAMES,
    CutSampler,
    epochs_of,
    group_length,
    items_of,
    key_of,
    nested,
    own_digest,
    text_of,
)
from adpsgd_node.trainer.data.sampler_epochs import MAX_WRAPPERS as MAX_WRAPPERS
from adpsgd_node.trainer.data.sampler_epochs import length_of as length_of
from adpsgd_node.trainer.random_numbers.seeds import Agree, chosen_seed, own_choice, seed_of

Spans = tuple[range, ...]
"""The positions of one batch."""

ALONE = DataParallelRank(0, 1)
"""The place of a node or rank that is the only one."""
BLOCK = 2048
"""Number of positions for which `ShuffledOrder` computes the samples at once."""
_SEED = "_adpsgd_seed"
"""Name of the attribute in which a loader keeps the result of `_script_seed`."""


class Order(ABC):
    """The batches of each epoch.

    With several ranks, a batch means the batch of the whole node, of which each rank gets a part.
    """

    size: int
    """Positions in an epoch."""
    batch: int
    """Positions in a usual batch."""
    length: int
    """Batches in a whole epoch, as the script would have them on one machine."""
    endless = False
    """Whether the script's sampler never ends, so that its passes do not end with an epoch."""
    skips = True
    """Whether some positions may be in no batch: those of `skip`, or the rest of an interrupted group."""
    digest = 0
    """Identifies the order, for a comparison with other nodes."""
    group = 1
    """Number of consecutive positions that must stay on one node. If the sampler repeats its batches, a *group* is the
    batches with their repeats; otherwise this is 1."""

    def rest_of_group(self, position: int) -> int:
        """Return the number of positions from `position` to the end of its group; 0 if a group begins there."""
        del position
        return 0

    def forget(self) -> None:  # noqa: B027
        """Forget the listed epochs, as the script may have changed its sampler."""

    @abstractmethod
    def cut(self, positions: Positions) -> Spans:
        """Remove and return the positions of the next batch. Call `skip` first; `positions` must not be empty."""

    @abstractmethod
    def skip(self, positions: Positions) -> Spans:
        """Remove and return leading positions at which no batch begins, such as those that `drop_last` leaves out."""

    @abstractmethod
    def indices(self, spans: Spans) -> Any:
        """Return this rank's indices of the data set for a batch, in the form in which the sampler yields them."""

    def filled(self, spans: Spans) -> Spans:
        """Return an epoch's short batch with further positions that make it whole, if the order allows that."""
        return spans

    def listed_length(self, sampler: Any, epoch: int) -> int | None:
        """Return the batches that a sampler yields in an epoch, whatever its `len` says; None if it is not listed."""
        del sampler, epoch
        return None

    def samples_in(self, spans: Spans) -> int:
        """Return the samples that all ranks together get in a batch."""
        return sum(map(len, spans))

    def whole(self, epoch: int, place: DataParallelRank = ALONE) -> Iterator[Any]:
        """Yield the indices of all batches of an epoch, beginning with the even share of the node at `place`."""
        first, end = epoch * self.size, (epoch + 1) * self.size
        start = first + self.length * place.index // place.count * self.batch % self.size
        positions = Positions([range(start, end), range(first, start)])
        while self.skip(positions) or positions.ready():
            if positions.ready():
                yield self.indices(self.cut(positions))

    def first_epoch(self) -> Sequence[Any]:
        """Return the indices of all batches of epoch 0."""
        return list(self.whole(0))

    def share(self, cursor: int, place: DataParallelRank) -> tuple[Spans, int]:
        """Give one batch to each node, from position `cursor` on; for a daemon that assigns no positions.

        Returns the batch of the node at `place`, and the position that follows the batches of all nodes.
        """
        positions, batches = Positions([range(cursor, cursor + (place.count + 2) * self.size)]), []
        for _ in range(place.count):
            self.skip(positions)
            batches.append(self.cut(positions))
        self.skip(positions)
        return batches[place.index], positions.first() or 0


class ShuffledOrder(Order):
    """Yields each sample once an epoch, in random order.

    Any positions can make up a batch, so nodes may have different batch sizes.
    """

    def __init__(
        self,
        size: int,
        batch: int,
        run: str,
        rank: DataParallelRank = ALONE,
        *,
        drop_last: bool = False,
        seed: int | None = 0,
    ) -> None:
        """Create the order of a data set with `size` samples.

        batch: the samples in a batch of one rank.
        run, seed: the run's name and seed, from which the order follows.
        rank: this process's place among the ranks of its node.
        """
        self.size, self.batch = size, batch * rank.count
        self._drops = drop_last and size >= self.batch
        self._tail = size % self.batch
        """Samples in the last batch of an epoch if that batch is not full; otherwise 0."""
        self.skips = self._drops and self._tail > 0
        self.length = size // self.batch + (self._tail > 0 and not self._drops)
        self.digest = seed_of(_seeded_name("shuffled", seed), size)
        self._rank = rank
        self._run = _seeded_name(run, seed)
        passes = EpochPermutations(size, seed_of(self._run))
        self._block = functools.lru_cache(maxsize=4)(
            lambda start: passes.samples(Ranges(((start, start + BLOCK),))).tolist()
        )
        self._even = functools.lru_cache(maxsize=2)(self._even_order)

    def cut(self, positions: Positions) -> Spans:
        missing, spans = self._tail if self._tail and self._at_tail(positions) else self.batch, Spans()
        while missing and positions.first() is not None:
            spans += (positions.take(missing),)
            missing -= spans[-1].stop - spans[-1].start
        return spans

    def filled(self, spans: Spans) -> Spans:
        end, missing = spans[-1].stop, self.batch - super().samples_in(spans)
        return (*spans, range(end, end + missing)) if missing > 0 else spans

    def skip(self, positions: Positions) -> Spans:
        return (positions.take(self._tail),) if self.skips and self._at_tail(positions) else ()

    def share(self, cursor: int, place: DataParallelRank) -> tuple[Spans, int]:
        """Give each of n nodes every n-th position."""
        if place.count == 1:
            return super().share(cursor, place)
        epoch, offset = divmod(cursor, self.size)
        first = epoch * self.size + offset + (place.index - offset) % place.count
        whole = place.count * self.batch
        return (range(first, first + whole, place.count),), cursor + whole

    def indices(self, spans: Spans) -> list[int]:
        """Return this rank's part of a batch, filled up to a size that the script would also see on one machine.

        A script may fail on other sizes, as BatchNorm does on a single sample.
        """
        samples: list[int] = []
        for span in spans:
            if span.step == 1:
                samples += self._at(span.start, span.stop)
            else:
                samples += [int(self._even(position // self.size)[position % self.size]) for position in span]
        if (count := len(samples)) < self.batch and count < self.samples_in(spans):
            samples += self._at(spans[-1].stop, spans[-1].stop + self.batch - count)
        if self._rank.count == 1:
            return samples
        # Repeat samples until all ranks get equally many.
        samples += (samples * self._rank.count)[: -len(samples) % self._rank.count]
        return samples[self._rank.index :: self._rank.count]

    def samples_in(self, spans: Spans) -> int:
        """Return the size to which `indices` fills a batch up."""
        is_last_batch = not self._drops and super().samples_in(spans) == self._tail
        return self._tail if is_last_batch else self.batch

    def _at(self, start: int, stop: int) -> list[int]:
        """Return the data set's indices at the positions from `start` to `stop`."""
        samples: list[int] = []
        for first in range(start - start % BLOCK, stop, BLOCK):
            samples += self._block(first)[start - first if start > first else 0 : stop - first]
        return samples

    def _at_tail(self, positions: Positions) -> bool:
        first = positions.first()
        return first is not None and self._tail > 0 and first % self.size == self.size - self._tail

    def _even_order(self, epoch: int) -> Any:
        """Return the indices of an epoch in the order that nodes use if they divide the epoch evenly; see `share`."""
        generator = torch.Generator("cpu").manual_seed(seed_of(self._run, "", epoch))
        return torch.randperm(self.size, generator=generator, device="cpu").numpy()


class SamplerOrder(Order):
    """The batches that the script's own sampler yields.

    These batches cannot be split, so a batch is trained by the node that has the batch's first position.
    """

    def __init__(
        self, sampler: Any, data: Any, run: str, rank: DataParallelRank = ALONE, *, seed: int | None = 0, size: int = 0
    ) -> None:
        """List the sampler's first epoch, which fixes the number of positions in every epoch unless `size` gives it.

        sampler: yields batches of indices of `data`, or single indices if the loader makes no batches.
        seed: the run's seed; None for a stored run without a seed, which keeps its order.
        """
        self._sharded = rank.count > 1 and is_sharded(sampler, rank.count)
        """Whether each rank's sampler yields only that rank's batches."""
        self._rank, self._sampler = rank, sampler
        self._epochs = epochs_of(sampler, data, _seeded_name(run, seed), in_turn=seed is not None)
        self._epoch = functools.lru_cache(maxsize=3)(self._list)
        self.endless = self._epochs.endless
        first, count = self._epochs.first, 1 if self._sharded else rank.count
        self._repeats = 1
        """Batches in a group of repeats; 1 if the sampler does not repeat its batches."""
        if seed is not None and not isinstance(first, Computed):
            self._repeats = group_length(lambda number: key_of(first[number * count]), -(-len(first) // count))
        self.size = size
        self._measure(0)
        if not self._sharded:
            indices = itertools.islice((index for batch in first for index in items_of(batch)), DIGESTED_BATCHES)
            self.digest = seed_of(self.size, *map(text_of, indices), *["in turn"] * self._epochs.in_turn)

    def resized(self, epoch: int) -> SamplerOrder:
        """Return the order for the same sampler, which has another number of batches from this epoch on."""
        order = copy.copy(self)
        order._epoch = functools.lru_cache(maxsize=3)(order._list)
        order.forget()
        order._measure(epoch)
        return order

    def _measure(self, epoch: int) -> None:
        batches, starts = self._epoch(epoch)
        self.size, self.length = starts[-1], len(batches)
        if self.length > self.size:
            raise ConfigError(
                f"the training loader has grown to {self.length} batches, but the nodes can share at most "
                f"{self.size} in an epoch, one for each sample of the first epoch. Make the first epoch longer: a "
                "sampler such as RandomSampler(data, num_samples=N) repeats its rows"
            )
        self.batch = starts[1] if starts[1] * self.length >= self.size else -(-self.size // self.length)
        if self._repeats > 1:
            self.group = starts[self._repeats]

    def forget(self) -> None:
        if self._epochs.forget():
            self._epoch.cache_clear()

    def cut(self, positions: Positions) -> Spans:
        return (positions.take(self._find(positions.first() or 0)[2]),)

    def skip(self, positions: Positions) -> Spans:
        spans = []
        while (first := positions.first()) is not None and not (found := self._find(first))[1]:
            spans.append(positions.take(found[2]))
        return tuple(spans)

    def indices(self, spans: Spans) -> Any:
        batches, _ = self._epoch(spans[0].start // self.size)
        return batches[self._find(spans[0].start)[0]]

    def listed_length(self, sampler: Any, epoch: int) -> int | None:
        # A wrapper of the sampler may skip batches, and several ranks may split an epoch that each would have whole.
        is_listed = sampler is self._sampler and (self._sharded or self._rank.count == 1)
        return len(self._epoch(epoch)[0]) if is_listed else None

    def first_epoch(self) -> Sequence[Any]:
        return self._epoch(0)[0]

    def rest_of_group(self, position: int) -> int:
        epoch, offset = divmod(position, self.size)
        if self._repeats == 1 or not offset:
            return 0
        starts = self._epoch(epoch)[1]
        number = bisect.bisect_left(starts, offset)
        return starts[min(number + -number % self._repeats, len(starts) - 1)] - offset

    def share(self, cursor: int, place: DataParallelRank) -> tuple[Spans, int]:
        """Give one batch to each node. If batches are repeated, each node gets a whole group, one batch per call."""
        if self._repeats == 1:
            return super().share(cursor, place)
        epoch, offset = divmod(cursor, self.size)
        number = epoch * self.length + bisect.bisect_left(self._epoch(epoch)[1], offset)
        rounds, done = divmod(number, place.count * self._repeats)
        own = (rounds * place.count + place.index) * self._repeats + done // place.count
        return (range(self._start(own), self._start(own + 1)),), self._start(number + place.count)

    def _start(self, number: int) -> int:
        """Return the first position of a batch. `number` counts the batches of all epochs from the run's start."""
        epoch, number = divmod(number, self.length)
        starts = self._epoch(epoch)[1]
        return epoch * self.size + starts[number * (len(starts) - 1) // self.length]

    def _find(self, position: int) -> tuple[int, bool, int]:
        """Return the number of the batch at `position`, whether it begins there, and its length from there on."""
        epoch, offset = divmod(position, self.size)
        starts = self._epoch(epoch)[1]
        number = starts.batch_at(offset) if isinstance(starts, EvenStarts) else bisect.bisect_right(starts, offset) - 1
        return number, starts[number] == offset, starts[number + 1] - offset

    def _list(self, epoch: int) -> tuple[Sequence[Any], Sequence[int]]:
        """Return this rank's batches of an epoch, and their offsets in the epoch, followed by the epoch's size."""
        batches = self._epochs.batches(epoch)
        if not batches:
            raise ConfigError("the training loader yields no batch: give it more samples, or set drop_last=False")
        if isinstance(batches, Computed):
            return self._compute(batches)
        count, lengths = self._rank.count, [max(1, len(items_of(batch))) for batch in batches]
        if self._sharded:
            lengths = [length * count for length in lengths]
        elif count > 1:  # the first batches are repeated, so that all ranks have equally many
            groups = range(0, len(batches), count)
            batches = [batches[(first + self._rank.index) % len(batches)] for first in groups]
            lengths = [sum(lengths[first : first + count]) for first in groups]
        if self._repeats > 1 and len(set(lengths[: -self._repeats])) > 1:
            # The daemon cuts an epoch only at multiples of one number, so each batch counts as one of the mean size.
            lengths = [round(sum(lengths) / len(lengths))] * len(lengths)
        starts = list(itertools.accumulate(lengths, initial=0))
        if self.size not in (0, starts[-1]):
            # This epoch has more or fewer samples than the first, but all epochs must have equally many positions.
            starts = [start * self.size // starts[-1] for start in starts]
        return batches, starts

    def _compute(self, batches: Computed) -> tuple[Sequence[Any], EvenStarts]:
        """Like `_list`, but in constant memory, for batches that are all equally long except the last."""
        count, index = self._rank.count, self._rank.index
        batch, last = len(items_of(batches[0])), len(items_of(batches[-1]))
        samples = batch * (len(batches) - 1) + last
        own = batches
        if self._sharded:
            samples *= count
        elif count > 1:
            own = Computed(-(-len(batches) // count), lambda number: batches[(number * count + index) % len(batches)])
        return own, EvenStarts(batch * count, samples, self.size or samples)


def order_of(
    loader: DataLoader[Any], sampler: Any, run: str, rank: DataParallelRank, agree: Agree = own_choice, size: int = 0
) -> Order:
    """Return the order of a loader over a data set that has indices.

    sampler: the loader's batch sampler, or its sampler if it makes no batches.
    run: the name from which all nodes derive the order.
    agree: returns the run's seed. By default that is the script's own seed, as in a run that this script starts.
    size: the positions in an epoch; by default the samples that the loader has.
    """
    if isinstance(sampler, CutSampler) and sampler.repeated is not None:
        sampler = sampler.repeated
    # Remove Accelerate's wrappers, which divide the batches among ranks, or skip those that a checkpoint has trained.
    for _ in range(MAX_WRAPPERS):
        if type(sampler).__module__.startswith("accelerate.") and hasattr(sampler, "batch_sampler"):
            split, sampler = getattr(sampler, "split_batches", False), sampler.batch_sampler
            if split and _shuffles(sampler, loader.dataset, rank):
                sampler = BatchSampler(sampler.sampler, sampler.batch_size // rank.count, sampler.drop_last)
    # A loader without shuffling, such as one for validation, must not fix the seed for the training loader.
    seed = 0 if ordered_items(sampler) is not None else agree(lambda: _script_seed(loader, sampler, rank))
    rows = length_of(loader.dataset)
    has_position_for_each_row = size in (0, rows)
    if (
        rows
        and has_position_for_each_row
        and loader.batch_sampler is not None
        and _shuffles(sampler, loader.dataset, rank)
    ):
        return ShuffledOrder(rows, sampler.batch_size, run, rank, drop_last=sampler.drop_last, seed=seed)
    return SamplerOrder(sampler, loader.dataset, run, rank, seed=seed, size=size)


def layout_of(loader: DataLoader[Any], sampler: Any) -> tuple[object, ...]:
    """Return the values by which `order_of` chooses and measures an order, so that a change of them shows."""
    parts = [(type(part), length_of(part), getattr(part, "batch_size", None)) for part in nested(sampler)]
    return length_of(loader.dataset), *parts


def is_sharded(sampler: Any, ranks: int) -> bool:
    """Return whether a sampler yields only one rank's part of the data, in a node with `ranks` ranks."""
    names = ("num_replicas", "world_size", "num_processes")
    return any(getattr(part, name, None) == ranks for part in nested(sampler) for name in names)


def shown_epoch(sampler: Any) -> int:
    """Return the epoch that the script has given its sampler by `set_epoch`; 0 if it has given none."""
    epochs: list[Any] = [getattr(part, name, 0) for part in nested(sampler) for name in EPOCH_NAMES]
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


def _script_seed(loader: DataLoader[Any], sampler: Any, rank: DataParallelRank) -> int:
    """Return a seed that depends on the seed by which the script would shuffle this loader on one machine.

    The result is stored on the loader. Under `--auto`, the first pass begins before the script joins, and must keep its
    order afterwards, although the first step has drawn random numbers in between.
    """
    if _SEED not in vars(loader):
        if _shuffles(sampler, loader.dataset, rank) or (rank.count > 1 and is_sharded(sampler, rank.count)):
            seed = _named_seed(sampler)  # without listing an epoch, which may be long, or differ by rank
        else:
            seed = seed_of(chosen_seed(), own_digest(sampler, loader.dataset))
        vars(loader)[_SEED] = seed
    return int(vars(loader)[_SEED])


def _named_seed(sampler: Any) -> int:
    """Return the seed that a sampler was given, or else that of torch's global generator."""
    for part in nested(sampler):
        if type(seed := getattr(part, "initial_seed", None)) is int:  # Accelerate's: by default torch's global seed
            return chosen_seed(seed)
        if isinstance(seed := getattr(part, "seed", None), int | np.integer):  # of a DistributedSampler
            return int(seed) % SEEDS
        if isinstance(generator := getattr(part, "generator", None), torch.Generator):
            return generator.initial_seed() % SEEDS
    return chosen_seed()


def _seeded_name(run: str, seed: int | None) -> str:
    """Return the text from which the order follows. For seed 0 or None, the text has no seed."""
    return f"{run}/{seed}" if seed else run
