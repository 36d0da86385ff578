"""Orders are permutations that look random, whatever their size, and need little memory."""

from __future__ import annotations

import tracemalloc

import numpy as np
import pytest

from adpsgd_node.core.assignment.order import TABLE_SIZE, EpochPermutations, Permutation
from adpsgd_node.core.assignment.ranges import Ranges

SIZES = [1, 2, 3, 10, 1000, 4099, 65537]
LARGE = TABLE_SIZE + 1
BATCH = 32


@pytest.fixture(params=["with a table", "without"])
def either_way(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.param == "without":
        monkeypatch.setattr("adpsgd_node.core.assignment.order.TABLE_SIZE", 0)


@pytest.mark.parametrize("size", [*SIZES, LARGE])
def test_every_sample_comes_once(size: int, either_way: None) -> None:
    numbers = Permutation(size, 7).at(0, size)

    assert numbers.dtype == np.int64
    assert np.array_equal(np.sort(numbers), np.arange(size))


def test_the_order_is_the_same_on_every_machine() -> None:
    assert Permutation(10, 1).at(0, 10).tolist() == [2, 8, 4, 9, 7, 0, 6, 5, 3, 1]
    assert Permutation(10**9, 1).at(5, 9).tolist() == [225185400, 154241310, 836947547, 959543172]


@pytest.mark.parametrize("size", [1000, 10**8])
def test_a_part_is_the_same_alone_and_within_the_whole(size: int) -> None:
    order = Permutation(size, 3)

    assert order.at(100, 900)[50:60].tolist() == order.at(150, 160).tolist()


@pytest.mark.parametrize("size", [1000, LARGE])
def test_another_key_gives_another_order(size: int) -> None:
    same = np.count_nonzero(Permutation(size, 1).at(0, size) == Permutation(size, 2).at(0, size))

    assert same < 10  # one is expected


@pytest.mark.parametrize("size", [10007, 65536])
def test_neighbors_in_the_data_set_meet_in_a_batch_no_more_than_by_chance(size: int, either_way: None) -> None:
    batches = size // BATCH
    for key in range(3):
        numbers = np.sort(Permutation(size, key).at(0, batches * BATCH).reshape(batches, BATCH), axis=1)
        for distance in (1, 16, 128):
            met = sum(int(np.count_nonzero(numbers[:, k:] - numbers[:, :-k] <= distance)) for k in range(1, BATCH))
            pairs = batches * BATCH * (BATCH - 1) / 2
            expected = pairs * 2 * sum(size - d for d in range(1, distance + 1)) / (size * (size - 1))
            assert abs(met - expected) < 5 * expected**0.5 + 1, (key, distance)


@pytest.mark.parametrize("size", [10007, 65536])
def test_a_sample_may_come_anywhere_in_a_pass(size: int, either_way: None) -> None:
    cells = 32
    for key in range(3):
        counts = np.histogram2d(np.arange(size), Permutation(size, key).at(0, size), bins=cells)[0]
        expected = size / cells**2
        chi_squared = float(((counts - expected) ** 2 / expected).sum())
        freedom = (cells - 1) ** 2
        assert abs(chi_squared - freedom) < 5 * (2 * freedom) ** 0.5, key


def test_a_hundred_million_samples_take_little_memory() -> None:
    tracemalloc.start()
    try:
        passes = EpochPermutations(10**8, 1)
        for start in range(0, 10**8, 10**7):
            passes.samples(Ranges(((start, start + 100_000),)))
        _, most = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert most < 8 << 20


def test_positions_of_the_run_count_on_from_pass_to_pass() -> None:
    passes = EpochPermutations(10, 1)

    first, second = (passes.samples(Ranges(((start, start + 10),))) for start in (0, 10))
    across = passes.samples(Ranges(((8, 12), (15, 16))))

    assert sorted(first) == sorted(second) == list(range(10))
    assert first.tolist() != second.tolist()
    assert across.tolist() == [*first[8:], *second[:2], second[5]]


def test_positions_outside_a_pass_are_refused() -> None:
    with pytest.raises(IndexError, match="5 to 11"):
        Permutation(10, 1).at(5, 11)
