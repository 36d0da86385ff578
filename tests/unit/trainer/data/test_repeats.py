"""A loop gets each batch together with its repeats, also across skipped epochs, a late join and a restart."""

from __future__ import annotations

import itertools

import pytest
from torch.utils.data import DataLoader

from adpsgd_node.core.assignment.order_seed import encode_seed
from adpsgd_node.trainer.data.assigned_samples import AssignedSamples
from adpsgd_node.trainer.loader import Batches, assign_loader
from adpsgd_node.trainer.node import loop_of
from adpsgd_node.wire.trainer import DataRead
from support.assigning_daemon import Script

pytestmark = pytest.mark.extended

SIZE = 48


def repeating(script: Script, *spans, before: int = 0) -> DataLoader:
    """Return a loader that repeats each of four batches three times, in a run that has a seed."""
    node = script.join(before=before, target=10 * SIZE)
    script.header.assigned.run_seed = encode_seed(0)
    script.assign(*spans)
    batches = [list(range(first, first + 4)) for first in range(0, 16, 4) for _ in range(3)]
    return node.loader(DataLoader(range(16), batch_sampler=batches))


def train(script: Script, batches) -> list[int]:
    """Train on a pass; return the first sample of each batch."""
    firsts = []
    for batch in batches:
        firsts.append(int(batch[0]))
        script.train([batch])
    return firsts


def test_a_pass_ends_only_after_the_last_repeat(script: Script) -> None:
    loader = repeating(script, (0, 2 * SIZE))
    script.others = 2.0  # the run completes the epoch with this node's fourth batch
    assert train(script, loader) == [0, 0, 0, 4, 4, 4]
    assert script.header.assigned.group == 12


def test_a_skipped_epoch_has_a_whole_group_of_no_op_steps(script: Script) -> None:
    assert train(script, repeating(script, (SIZE, 2 * SIZE), before=SIZE)) == [0, 0, 0]
    assert not script.trained


def test_an_epoch_that_ends_while_the_first_batch_is_awaited_is_skipped(script: Script, monkeypatch) -> None:
    loader, want = repeating(script, (SIZE, 2 * SIZE), before=SIZE // 2), AssignedSamples.want

    def wait(*given) -> None:
        script.header.global_samples = script._before = SIZE
        want(*given)

    monkeypatch.setattr(AssignedSamples, "want", wait)
    assert train(script, loader) == [0, 0, 0]
    assert not script.trained


def test_the_repeats_that_a_restart_has_left_are_counted_and_not_trained(script: Script) -> None:
    assert train(script, repeating(script, (16, SIZE), before=16)) == [8, 8, 8, 12, 12, 12]
    assert script.header.samples == SIZE - 16


def test_a_batch_from_before_the_join_is_followed_by_its_repeats(script: Script) -> None:
    loader = repeating(script, (36, SIZE), before=36)
    rest = Batches(assign_loader(loader, loop_of(script.node)))
    rest.adopt(1)
    script.train([[0, 1, 2, 3]])
    assert train(script, rest) == [0, 0, 12, 12, 12]
    assert script.trained == dict.fromkeys(range(12, 16), 3)


def test_a_batch_that_is_put_back_does_not_split_the_repeats_of_another(script: Script) -> None:
    batches = iter(repeating(script, (0, SIZE)))
    no_op, *read_ahead = (next(batches) for _ in range(4))
    passes = loop_of(script.node).passes
    passes.backward()
    passes.step(no_op=True)
    assert [int(batch[0]) for batch in (no_op, *read_ahead)] == [0, 0, 0, 4]
    assert train(script, itertools.chain(read_ahead, batches))[:8] == [0, 0, 4, 4, 4, 0, 0, 0]


def test_the_data_is_compared_once(script: Script) -> None:
    loader = repeating(script, (0, 2 * SIZE))
    train(script, loader), train(script, loader)
    script.node.detach()
    script.daemon.join()
    (read,) = (frame for frame in script.daemon.frames if isinstance(frame, DataRead))
    assert read.sums.values[::2] == tuple(range(16))
