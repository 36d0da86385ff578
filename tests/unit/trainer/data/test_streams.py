"""A loop over a stream goes on after a join in its first step, and a loop that skips batches keeps the run's rate."""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Iterator

import pytest
from torch.utils.data import DataLoader, IterableDataset

from adpsgd_node.trainer.data.loader import Batches
from support.assigning_daemon import Script


class Rows(IterableDataset[int]):
    def __iter__(self) -> Iterator[int]:
        return iter(range(96))


@pytest.mark.parametrize("accumulation", [1, 3])
def test_the_node_that_starts_the_run_trains_on_the_batch_from_before_its_join(
    script: Script, accumulation: int
) -> None:
    first = next(iter(loader := DataLoader(Rows(), 4)))
    rest = Batches(script.join().loader(loader).assigned_loader)
    rest.adopt(1)
    script.train(itertools.chain([first], rest), accumulation)
    assert (script.trained, script.no_op_steps, script.header.samples) == (Counter(range(96)), 0, 96)


def test_a_late_node_begins_with_a_no_op_step_which_is_no_skipped_epoch(script: Script) -> None:
    first = next(iter(loader := DataLoader(Rows(), 4)))
    rest = Batches(script.join(before=40).loader(loader).assigned_loader)
    rest.adopt(1)
    script.train(itertools.chain([first], rest))
    assert (script.trained, script.no_op_steps) == (Counter(range(40, 96)), 1)
