"""Positions mean the same batches on all nodes, whatever the sampler."""

from __future__ import annotations

import itertools
import pickle
import random
from collections import Counter
from multiprocessing.reduction import ForkingPickler
from typing import Any

import numpy as np
import pytest
import torch
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, RandomSampler, WeightedRandomSampler

from adpsgd_node.core.assignment.order import EpochPermutations
from adpsgd_node.core.assignment.ranges import Ranges
from adpsgd_node.errors import ConfigError
from adpsgd_node.model_buffer.header import DataParallelRank
from adpsgd_node.trainer.data.assigned_samples import Positions
from adpsgd_node.trainer.data.order import ALONE, Order, ShuffledOrder, order_of
from adpsgd_node.trainer.data.sampler_epochs import group_length
from adpsgd_node.trainer.loader import _worker_generator, index_sampler
from adpsgd_node.trainer.random_numbers.randomness import seeded
from adpsgd_node.trainer.random_numbers.seeds import seed_of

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


class Counting:
    """Counts its own epochs, before or after it yields one."""

    def __init__(self, *, after: bool = False) -> None:
        self.calls, self.after = 0, after

    def __iter__(self):
        self.calls += not self.after
        yield from random.Random(self.calls).sample(DATA, 100)
        self.calls += self.after


class Window:
    """Yields another part of the data in each epoch, shuffled by the global generator."""

    def __init__(self) -> None:
        self.parts = [DATA[first : first + 25] for first in range(0, 100, 25)]

    def __iter__(self):
        self.parts.append(self.parts.pop(0))
        return iter(random.sample(self.parts[-1], 25))


class Endless:
    def __iter__(self):
        generator = random.Random(3)
        while True:
            yield from generator.sample(DATA, 100)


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


def order(loader: DataLoader, rank: DataParallelRank = ALONE, seed: int | None = 0) -> Order:
    """Return the order in a run whose seed is fixed."""
    return order_of(loader, index_sampler(loader), "run", rank, lambda _: seed)


def first_order(loader: DataLoader) -> Order:
    """Return the order of a run that this script starts."""
    return order_of(loader, index_sampler(loader), "run", ALONE)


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


@pytest.mark.parametrize("seed", [None, 0])
@pytest.mark.parametrize("name", ["shuffled", "seeded"])
def test_plain_shuffling_has_the_positions_of_released_nodes(name: str, seed) -> None:
    released = EpochPermutations(100, seed_of("run")).samples(Ranges(((100, 200),))).tolist()
    assert list(itertools.chain(*order(LOADERS[name](), seed=seed).whole(1))) == released
    assert order(LOADERS[name](), seed=seed).digest == seed_of("shuffled", 100)


@pytest.mark.parametrize("after", [False, True])
def test_a_sampler_that_counts_its_own_epochs_has_those_of_one_machine(after) -> None:
    alone = DataLoader(DATA, 8, sampler=Counting(after=after))
    epochs = [list(alone.batch_sampler) for _ in range(9)]
    of = order(DataLoader(DATA, 8, sampler=Counting(after=after)))
    for epoch in (6, 0, 7, 1, 2, 3, 8, 4, 6):  # as after a restart, and when lost samples are trained again
        assert list(of.whole(epoch)) == epochs[epoch]


def test_a_sampler_with_state_and_random_numbers_goes_through_all_data() -> None:
    of, late = (order(DataLoader(DATA, 5, sampler=Window())) for _ in range(2))
    assert sorted(sample for epoch in range(4) for batch in of.whole(epoch) for sample in batch) == list(DATA)
    assert list(late.whole(3)) == list(of.whole(3))


def test_a_sampler_with_state_gets_what_the_script_assigns_but_not_the_count_of_its_evaluations() -> None:
    class Curriculum:
        def __init__(self) -> None:
            self.calls, self.easy = 0, 20

        def __iter__(self):
            self.calls += 1
            return iter(random.Random(self.calls).sample(range(self.easy), 20))

    of = order(DataLoader(DATA, 20, sampler=(sampler := Curriculum())))
    assert list(of.whole(1)) == [random.Random(2).sample(range(20), 20)]
    sampler.easy = 100
    list(sampler)  # as by a pass under no_grad
    assert list(of.whole(2)) == [random.Random(3).sample(range(100), 20)]


def test_an_endless_sampler_goes_on_from_epoch_to_epoch() -> None:
    of = order(DataLoader(DATA, 10, sampler=Endless()))
    samples = [sample for epoch in range(3) for batch in of.whole(epoch) for sample in batch]
    assert samples == list(itertools.islice(Endless(), 300))


def test_a_run_of_a_release_keeps_its_order_and_a_node_of_a_release_is_noticed() -> None:
    released, new = (order(DataLoader(DATA, 8, sampler=Counting()), seed=seed) for seed in (None, 0))
    assert list(released.whole(4)) == list(released.whole(0))
    assert released.digest != new.digest
    assert order(LOADERS["shuffled"](), seed=None).digest != order(LOADERS["shuffled"](), seed=5).digest


SEEDED = {
    "torch": lambda seed: (torch.manual_seed(seed), LOADERS["shuffled"]())[1],
    "generator": lambda seed: DataLoader(DATA, 8, shuffle=True, generator=torch.Generator().manual_seed(seed << 40)),
    "distributed": lambda seed: DataLoader(DATA, 8, sampler=DistributedSampler(DATA, 1, 0, seed=seed)),
    "weighted": lambda seed: (torch.manual_seed(seed), LOADERS["weighted"]())[1],
    "numpy": lambda seed: (np.random.seed(seed), DataLoader(DATA, batch_sampler=ByNumpy()))[1],
    "own generator": lambda seed: DataLoader(DATA, batch_sampler=InPlace(random.Random(seed))),
}


class ByNumpy:
    def __iter__(self):
        return iter(np.random.permutation(100).reshape(10, 10).tolist())


@pytest.mark.parametrize("make", SEEDED.values(), ids=SEEDED)
def test_another_seed_gives_another_order_unless_the_run_has_fixed_one(make) -> None:
    with seeded(0):
        first = [list(first_order(make(seed)).whole(1)) for seed in (0, 1, 2, 1)]
        assert first[0] != first[1] != first[2] != first[0]
        assert first[1] == first[3]
        assert list(order(make(1), seed=9).whole(1)) == list(order(make(2), seed=9).whole(1))


@pytest.mark.parametrize("name", ["torch", "weighted", "numpy"])
def test_the_pass_before_the_join_has_the_order_that_the_first_node_gets_after_it(name) -> None:
    with seeded(0):
        loader = SEEDED[name](7)
        before = list(first_order(loader).whole(0))
        torch.rand(1), np.random.rand()  # as by dropout in the first step
        assert list(first_order(loader).whole(0)) == before


def test_a_loader_without_shuffling_does_not_ask_for_the_seed() -> None:
    loader = DataLoader(DATA, 8)
    assert order_of(loader, index_sampler(loader), "run", ALONE, lambda _: pytest.fail("it has asked")).size == 100


GROUPS = {
    1: ["abcdef", "aaaa", "abcabc", "aabcde", "a", ""],
    3: ["aaabbbccc", "aaabbbcc"],
    4: ["ababcdcd", "ababcdcdee"],
    8: ["aabbaabbccddccdd"],
}


@pytest.mark.parametrize(("group", "letters"), [(group, each) for group in GROUPS for each in GROUPS[group]])
def test_groups_of_repeats_are_found(group, letters) -> None:
    assert group_length(letters.__getitem__, len(letters)) == group


def repeating(*sizes: int) -> DataLoader:
    starts = list(itertools.accumulate(sizes, initial=0))
    return DataLoader(DATA, batch_sampler=[list(range(*span)) for span in itertools.pairwise(starts) for _ in range(3)])


@pytest.mark.parametrize("sizes", [(4, 4, 4, 4), (4, 4, 4, 1), (2, 9, 5, 4)])
def test_each_multiple_of_the_group_begins_a_batch_with_its_repeats(sizes) -> None:
    of = order(loader := repeating(*sizes))
    parts = [batches(of, range(first, min(first + of.group, of.size))) for first in range(0, of.size, of.group)]
    assert parts == [[batch] * 3 for batch in loader.batch_sampler[::3]]
    assert [of.rest_of_group(of.size + at) for at in (0, 1, of.group, of.size - 1)] == [0, of.group - 1, 0, 1]


@pytest.mark.parametrize("count", [1, 2, 3])
def test_nodes_that_divide_evenly_keep_repeats_together(count) -> None:
    of, firsts = order(repeating(4, 4, 4, 4)), Counter()
    for index in range(count):
        cursor, own = 0, []
        while cursor < count * of.size:
            spans, cursor = of.share(cursor, DataParallelRank(index, count))
            own.append(of.indices(spans)[0])
        assert own == [first for first in own[::3] for _ in range(3)]
        firsts.update(own[::3])
    assert firsts == dict.fromkeys((0, 4, 8, 12), count)


def test_ranks_that_repeat_a_batch_each_have_one_group() -> None:
    loader = DataLoader(
        DATA, batch_sampler=[[first + rank] for first in (0, 2, 4) for _ in range(3) for rank in (0, 1)]
    )
    assert [order(loader, DataParallelRank(rank, 2)).group for rank in (0, 1)] == [6, 6]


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


def test_seeds_differ_by_node_and_stay() -> None:
    assert len({seed_of("r", f"n{index}") for index in range(1000)}) == 1000
    assert seed_of("r", "n0") == seed_of("r", "n0") < 1 << 32


def test_the_generator_that_seeds_workers_is_pickled_without_shared_memory() -> None:
    """That would be gone before a worker starts by forkserver or spawn."""
    sent = bytes(ForkingPickler.dumps(_worker_generator(torch.device("cpu"), 7)))
    assert b"rebuild_storage" not in sent
    assert pickle.loads(sent).initial_seed() == 7


class Rounds:
    """States the length of one round through the data."""

    def __init__(self, rounds: int | None, *, keeps_generator: bool = False) -> None:
        self.rounds = rounds
        self.kept = self.indices() if keeps_generator else None

    def indices(self):
        for number in itertools.islice(itertools.count(), self.rounds):
            assert number < 8, "the sampler is read too far"
            yield from random.Random(number).sample(DATA, len(DATA))

    def __iter__(self):
        yield from self.kept or self.indices()

    def __len__(self) -> int:
        return len(DATA)


@pytest.mark.parametrize("keeps_generator", [False, True])
def test_an_endless_sampler_with_a_length_is_read_only_a_little_beyond_it(keeps_generator: bool) -> None:
    loader = DataLoader(DATA, 10, sampler=Rounds(None, keeps_generator=keeps_generator))
    assert order(loader).endless
    of = order(loader)
    assert [one for epoch in range(7) for batch in of.whole(epoch) for one in batch] == list(Rounds(7))


def test_a_sampler_that_understates_its_length_is_not_endless() -> None:
    of = order(DataLoader(DATA, 10, sampler=Rounds(3)))
    assert (of.endless, of.size) == (False, 300)
