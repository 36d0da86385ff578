"""Positions mean the same batches on all nodes, whatever the sampler."""

from __future__ import annotations

import itertools
import random
from collections import Counter
from typing import Any

import numpy as np
import pytest
import torch
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, RandomSampler, WeightedRandomSampler

from adpsgd_node.core.dealing.order import EpochPermutations
from adpsgd_node.core.dealing.ranges import Ranges
from adpsgd_node.errors import ConfigError
from adpsgd_node.plane.header import HEADER_BYTES, Header
from adpsgd_node.plane.place import DataParallelRank, read_place, write_place
from adpsgd_node.trainer.data.data_seed import seed_of
from adpsgd_node.trainer.data.dealt_samples import Positions
from adpsgd_node.trainer.data.loader import index_sampler
from adpsgd_node.trainer.data.order import ALONE, Order, ShuffledOrder, order_of

DATA = range(100)


class InPlace:
    """Shuffles its own list with its own generator: each iteration depends on all before."""

    def __init__(self, generator: Any) -> None:
        self.rows, self.generator = list(DATA), generator

    def __iter__(self):
        self.generator.shuffle(self.rows)
        return iter([self.rows[:7], self.rows[7:50], self.rows[50:]])


class ByEpoch:
    epoch = 0

    def set_epoch(self, epoch: int) -> None:
        self.epoch = epoch

    def __iter__(self):
        return iter(random.Random(self.epoch).sample(DATA, 100))


LOADERS = {
    "shuffled": lambda: DataLoader(DATA, 8, shuffle=True),
    "seeded": lambda: DataLoader(DATA, 8, shuffle=True, generator=torch.Generator().manual_seed(1)),
    "weighted": lambda: DataLoader(DATA, 8, sampler=WeightedRandomSampler([1.0] * 100, 60)),
    "with replacement": lambda: DataLoader(DATA, 8, sampler=RandomSampler(DATA, True, generator=torch.Generator())),
    "by Python": lambda: DataLoader(DATA, batch_sampler=InPlace(random.Random())),
    "by numpy": lambda: DataLoader(DATA, batch_sampler=InPlace(np.random.default_rng())),
    "by the global generator": lambda: DataLoader(DATA, batch_sampler=InPlace(np.random.mtrand._rand)),
    "by epoch": lambda: DataLoader(DATA, 8, sampler=ByEpoch()),
    "without batches": lambda: DataLoader(np.arange(100), None, sampler=BatchSampler(RandomSampler(DATA), 8, False)),
}


def order(loader: DataLoader, rank: DataParallelRank = ALONE) -> Order:
    return order_of(loader, index_sampler(loader), "run", rank)


def batches(of: Order, *spans: range) -> list[list[int]]:
    positions, found = Positions(spans), []
    while of.skip(positions) or positions.ready():
        if positions.ready():
            found.append(of.indices(of.cut(positions)))
    return found


@pytest.mark.parametrize("make", LOADERS.values(), ids=LOADERS)
def test_an_epoch_is_the_same_on_all_nodes_and_differs_from_the_next(make: Any) -> None:
    used, one = make(), order(make())
    for _ in range(3):
        list(used)
    late = order(used) if not isinstance(used.batch_sampler, InPlace) else order(make())
    assert list(one.whole(0)) != list(one.whole(5)) == list(late.whole(5))
    assert one.digest == late.digest


def test_listing_an_epoch_leaves_the_scripts_random_numbers_alone() -> None:
    before = torch.get_rng_state(), random.getstate()
    list(order(LOADERS["weighted"]()).whole(3))
    assert torch.equal(torch.get_rng_state(), before[0])
    assert random.getstate() == before[1]


@pytest.mark.parametrize("cut", [1, 7, 8, 49, 99])
def test_each_batch_of_a_sampler_goes_to_one_node_wherever_the_epoch_is_cut(cut: int) -> None:
    of = order(LOADERS["by Python"]())
    assert batches(of, range(cut)) + batches(of, range(cut, 100)) == list(of.whole(0))


@pytest.mark.parametrize("name", ["shuffled", "seeded"])
def test_plain_shuffling_has_the_positions_of_released_nodes(name: str) -> None:
    released = EpochPermutations(100, seed_of("run")).samples(Ranges(((100, 200),))).tolist()
    assert list(itertools.chain(*order(LOADERS[name]()).whole(1))) == released


def test_a_shuffled_batch_has_a_size_that_one_machine_has() -> None:
    of = order(LOADERS["shuffled"]())
    assert [len(batch) for batch in batches(of, range(3, 20), range(196, 200))] == [8, 8, 8]
    assert [len(batch) for batch in batches(of, range(88, 108))] == [8, 4, 8]
    assert [len(batch) for batch in batches(ShuffledOrder(100, 8, "run", drop_last=True), range(88, 108))] == [8, 8]


@pytest.mark.parametrize("make", [LOADERS["shuffled"], LOADERS["by epoch"]])
@pytest.mark.parametrize("count", [1, 2, 3, 7])
def test_nodes_that_divide_evenly_have_each_sample_once(make: Any, count: int) -> None:
    of, seen = order(make()), Counter()
    for index in range(count):
        cursor = 0
        while cursor < 100:
            spans, cursor = of.share(cursor, DataParallelRank(index, count))
            seen.update(position for span in spans for position in span if position < 100)
    assert seen == Counter(DATA)


@pytest.mark.parametrize("kind", ["shuffled", "distributed", "in order", "by epoch"])
def test_ranks_have_equally_many_batches_that_make_up_the_epoch(kind: str) -> None:
    def loader(rank: int) -> DataLoader:
        sharded = DataLoader(DATA, 8, sampler=DistributedSampler(DATA, 3, rank, shuffle=kind == "distributed"))
        return LOADERS.get(kind, lambda: sharded)()

    parts = [list(order(loader(rank), DataParallelRank(rank, 3)).whole(0)) for rank in range(3)]
    assert [len(part) for part in parts] == [5] * 3
    seen = Counter(sample for part in parts for batch in part for sample in batch)
    assert set(seen) == set(DATA)
    assert seen.total() <= 100 + 2 * 8


@pytest.mark.parametrize("sampler", [itertools.cycle(DATA), RandomSampler(DATA, True, num_samples=10**10)])
def test_an_endless_sampler_has_epochs_of_the_data_sets_size(sampler: Any) -> None:
    of = order(DataLoader(DATA, 10, sampler=sampler))
    assert (of.endless, of.size, of.length) == (True, 100, 10)


def test_other_orders_have_other_digests() -> None:
    assert len({order(LOADERS[name]()).digest for name in ("shuffled", "weighted", "by epoch")}) == 3


def test_a_loader_without_a_batch_is_named() -> None:
    with pytest.raises(ConfigError, match="yields no batch"):
        order(DataLoader(range(3), 8, drop_last=True))


def test_a_place_is_none_until_it_is_written() -> None:
    header = Header(np.zeros(HEADER_BYTES, np.uint8))
    assert read_place(header) is None
    write_place(header, DataParallelRank(2, 5))
    assert read_place(header) == DataParallelRank(2, 5)
    assert not header.dealt.reserve | header.dealt.trained_early, "it has a word of its own"


def test_seeds_differ_by_node_and_stay() -> None:
    assert len({seed_of("r", f"n{index}") for index in range(1000)}) == 1000
    assert seed_of("r", "n0") == seed_of("r", "n0") < 1 << 32
