"""A subclass of DataLoader may ask torch for its batches late, and a script may read torch's iterator."""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Iterator
from typing import Any

import pytest
from torch.utils.data import DataLoader, IterableDataset

from adpsgd_node.auto.data.early_pass import EarlyPass
from support.assigning_daemon import Script

SIZE, BATCH = 96, 4


class Generating(DataLoader[int]):
    def __iter__(self) -> Any:
        yield from super().__iter__()


class OneAhead(DataLoader[int]):
    def __iter__(self) -> Any:
        for batch, _ in itertools.pairwise(itertools.chain(super().__iter__(), [None])):
            yield batch


class Chained(DataLoader[int]):
    def __iter__(self) -> Any:
        return itertools.chain.from_iterable(map(DataLoader.__iter__, [self]))


class WithoutTorch(DataLoader[int]):
    def __iter__(self) -> Any:
        for indices in self.batch_sampler:
            yield self.collate_fn([self.dataset[index] for index in indices])


class Rows(IterableDataset[int]):
    def __iter__(self) -> Iterator[int]:
        return iter(range(SIZE))


@pytest.mark.parametrize(
    ("kind", "workers"), [(Generating, 0), (Generating, 1), (OneAhead, 0), (Chained, 0), (WithoutTorch, 0)]
)
def test_a_loader_that_begins_late_trains_and_counts_each_sample_once(script: Script, kind: Any, workers: int) -> None:
    loader = script.join().loader(kind(range(SIZE), BATCH, shuffle=True, num_workers=workers))
    for _ in range(2):
        script.train(loader, 2)
    assert script.trained == Counter(2 * list(range(SIZE)))
    assert script.header.samples == 2 * SIZE


def test_a_generator_gets_only_the_rows_of_a_stream_that_are_left(script: Script) -> None:
    script.train(script.join(before=40).loader(Generating(Rows(), BATCH)))
    assert script.trained == Counter(range(40, SIZE))


@pytest.mark.parametrize("workers", [0, 1])
@pytest.mark.parametrize("has_joined", [False, True])
def test_an_iterator_has_torchs_attributes_at_all_times(script: Script, has_joined: bool, workers: int) -> None:
    def read(batches: Any) -> list[Any]:
        values = [batches._num_yielded, batches._dataset, batches._num_workers, len(batches._index_sampler)]
        return values + [hasattr(batches, name) for name in ("_base_seed", "_shutdown_workers", "_rcvd_idx", "other")]

    plain, loader = (DataLoader(range(SIZE), BATCH, num_workers=workers) for _ in range(2))
    torchs = iter(plain)
    ours = iter(script.join().loader(loader)) if has_joined else EarlyPass(loader, iter, "run", lambda _: None)
    for count in (0, 3, SIZE):
        for batches in (torchs, ours):
            list(itertools.islice(batches, count))
        assert read(ours) == read(torchs)
