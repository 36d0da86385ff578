"""A sampler that does not shuffle has the order of a listed one, without the memory for a list."""

from __future__ import annotations

import itertools
import tracemalloc
from typing import Any

import pytest
from torch.utils.data import BatchSampler, DistributedSampler, SequentialSampler

from adpsgd_node.model_buffer.header import DataParallelRank
from adpsgd_node.trainer.data import sampler_epochs
from adpsgd_node.trainer.data.assigned_samples import Positions
from adpsgd_node.trainer.data.order import ALONE, SamplerOrder
from adpsgd_node.trainer.data.ordered_indices import ordered_items
from adpsgd_node.trainer.data.rest_order import RestOrder


class Rows:
    def __init__(self, size: int) -> None:
        self.size = size

    def __len__(self) -> int:
        return self.size


INDICES = {
    "sequential": SequentialSampler,
    "a range": lambda rows: range(len(rows) - 1, -1, -2),
    "distributed": lambda rows: DistributedSampler(rows, 3, 2, shuffle=False),
    "distributed, without the tail": lambda rows: DistributedSampler(rows, 2, 1, shuffle=False, drop_last=True),
}
BATCHES = {
    "single indices": lambda inner: inner,
    "batches": lambda inner: BatchSampler(inner, 4, drop_last=False),
    "full batches": lambda inner: BatchSampler(inner, 4, drop_last=True),
    "batches of batches": lambda inner: BatchSampler(BatchSampler(inner, 3, drop_last=False), 2, drop_last=False),
}
each_sampler = pytest.mark.parametrize(
    "make",
    [
        pytest.param(lambda rows, inner=inner, outer=outer: outer(inner(rows)), id=f"{first}, {second}")
        for (first, inner), (second, outer) in itertools.product(INDICES.items(), BATCHES.items())
    ],
)


def behavior(make: Any, size: int, rank: DataParallelRank, later_size: int) -> list[Any]:
    """Return all that an order shows, if the data set has `later_size` rows after the first epoch."""
    rows = Rows(size)
    order = SamplerOrder(make(rows), rows, "run", rank)
    found: list[Any] = [order.size, order.batch, order.length, order.digest, order.group, order.endless]
    rows.size = later_size
    for position in range(2 * order.size):
        positions = Positions([range(position, 4 * order.size)])
        found += order.skip(positions), (spans := order.cut(positions)), order.indices(spans)
        found.append(order.share(position, DataParallelRank(1, 2)))
    return [*found, list(order.whole(0)), list(order.first_epoch())]


@each_sampler
def test_the_computed_items_are_those_that_the_sampler_yields(make: Any) -> None:
    for size in range(1, 30):
        sampler = make(Rows(size))
        assert list(ordered_items(sampler)) == list(sampler)


@each_sampler
@pytest.mark.parametrize("rank", [ALONE, DataParallelRank(1, 2), DataParallelRank(2, 3)], ids=str)
def test_positions_mean_the_same_batches_as_in_a_listed_epoch(make: Any, rank: DataParallelRank, monkeypatch) -> None:
    computed = [behavior(make, size, rank, size) for size in (10, 24, 37)]
    monkeypatch.setattr(sampler_epochs, "ordered_items", lambda _: None)
    assert computed == [behavior(make, size, rank, size) for size in (10, 24, 37)]


@pytest.mark.parametrize("later_size", [9, 36, 38, 250])
def test_a_data_set_may_change_its_length_between_epochs(later_size: int, monkeypatch) -> None:
    def make(rows: Rows) -> BatchSampler:
        return BatchSampler(SequentialSampler(rows), 4, drop_last=False)

    computed = behavior(make, 37, ALONE, later_size)
    monkeypatch.setattr(sampler_epochs, "ordered_items", lambda _: None)
    assert computed == behavior(make, 37, ALONE, later_size)


@each_sampler
def test_the_memory_does_not_grow_with_the_data_set(make: Any) -> None:
    rows = Rows(1_000_000)
    tracemalloc.start()
    try:
        order = SamplerOrder(make(rows), rows, "run")
        next(order.whole(3))
        next(RestOrder(order, 2 * order.size, order.batch).whole(0))
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < len(rows)


def test_a_subclass_or_a_shuffling_sampler_is_not_computed() -> None:
    class Backward(SequentialSampler):
        def __iter__(self):
            return reversed(range(len(self)))

    for sampler in (Backward(Rows(5)), DistributedSampler(Rows(5), 2, 0), [0, 1, 2]):
        assert ordered_items(BatchSampler(sampler, 2, drop_last=False)) is None
