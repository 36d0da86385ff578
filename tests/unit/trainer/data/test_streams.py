"""A loop over a stream goes on after a join in its first step, and a loop that skips batches keeps the run's rate."""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Callable, Iterator

import pytest
import torch
from torch.optim.lr_scheduler import LambdaLR
from torch.utils.data import DataLoader, IterableDataset

from adpsgd_node.core.assignment.lanes import Gift, LaneReport
from adpsgd_node.model_buffer.header import DataParallelRank
from adpsgd_node.trainer.data import stream_position
from adpsgd_node.trainer.loader import Batches
from support.assigning_daemon import Script

pytestmark = pytest.mark.extended


class Rows(IterableDataset[int]):
    def __init__(self, count: int = 96) -> None:
        self.count = count

    def __iter__(self) -> Iterator[int]:
        return iter(range(self.count))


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


@pytest.mark.parametrize("accumulation", [1, 2])
@pytest.mark.parametrize("skips", [lambda n: n % 5 == 4, lambda n: n > 8 and n % 2, lambda n: 30 <= n < 60])
@pytest.mark.parametrize("stream", [False, True])
def test_a_node_that_skips_batches_keeps_the_runs_rate(
    script: Script, stream: bool, skips: Callable[[int], bool], accumulation: int
) -> None:
    scheduler = LambdaLR(script.optimizer, lambda _: 1.0)
    node, script.others, trained = script.join(target=100_000), 1.0, 0
    loader = node.loader(DataLoader(Rows(4000) if stream else range(4000), 4))
    for number, batch in enumerate(itertools.islice(loader, 120)):
        if skips(number):
            continue
        script.backward(batch)
        if (trained := trained + 1) % accumulation == 0:
            script.step()
            script.header.global_steps = script.header.global_samples // (4 * accumulation)
            scheduler.step()
    assert scheduler.last_epoch == pytest.approx(script.header.global_samples / (4 * accumulation), abs=2)


def test_a_script_with_two_batches_for_each_backward_pass_skips_none(script: Script) -> None:
    batches = iter(script.join().loader(DataLoader(Rows(), 4)))
    script.train(torch.cat(pair) for pair in zip(batches, batches, strict=True))
    assert script.header.samples >= 92


@pytest.mark.parametrize("skipped", [0, 9])
def test_a_batch_that_is_skipped_at_either_end_of_each_epoch_moves_the_schedule(script: Script, skipped: int) -> None:
    scheduler = LambdaLR(script.optimizer, lambda _: 1.0)
    loader = script.join(target=400).loader(DataLoader(range(40), 4))
    for _ in range(10):
        for number, batch in enumerate(loader):
            if number != skipped:
                script.train([batch])
                scheduler.step()
    assert scheduler.last_epoch == pytest.approx(100, abs=1)


@pytest.mark.parametrize("workers", [0, 2])
def test_rows_that_are_given_away_or_taken_change_their_node_in_each_new_loader(
    script: Script, workers: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stream_position, "REPORT_INTERVAL_S", 0.0)
    node, gift = script.join(place=DataParallelRank(0, 2)), Gift(400 + 100, 400 + 200, 1, 0, kept=8)
    script.header.peer_lane.write(LaneReport(1, 2, gifts=(gift,)))
    for _ in range(2):
        script.train(node.loader(DataLoader(Rows(400), 4, num_workers=workers)))
    assert script.trained == Counter([*range(0, 400, 2), *range(0, 400, 2), *range(101, 200, 2)])
    assert script.header.own_lane.read().gifts == (gift,)
