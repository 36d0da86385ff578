"""A new run begins at the position of the script's own checkpoint, and counts it once."""

from __future__ import annotations

import random

import pytest

from adpsgd_node.core.run.progress import SCRIPT_CHECKPOINT, ProgressCounter, ProgressEntry, Totals
from adpsgd_node.core.run.run_state import AskedTarget, Run
from adpsgd_node.daemon.run.script_position import FOUNDER_S, ScriptPosition
from adpsgd_node.ids import NodeId
from adpsgd_node.trainer.ranks.group import new_view

EPOCH = 100
CHECKPOINT = Totals(60, 600)
TWELVE_EPOCHS = AskedTarget(epochs=12)


class Node:
    """The parts of a daemon that answer its script."""

    def __init__(self, *, founder: bool, asked: AskedTarget = TWELVE_EPOCHS) -> None:
        self.run, self.progress, self.header = Run(asked=asked), ProgressCounter(), new_view()
        self.run.begin()
        self.run.is_founder = founder
        self.position = ScriptPosition(self.run)

    def train(self, steps: int) -> None:
        self.position.follow(self.header, self.progress, 0.0)
        self.progress.merge([ProgressEntry(NodeId("a", 1), steps, 10 * steps)])

    def ask(self, now: float = 0.0, left: int = 0) -> bool:
        """Return whether the script has got its answer."""
        header = self.header
        header.begin_steps, header.begin_samples = CHECKPOINT.steps, CHECKPOINT.samples
        header.begin_epoch_samples, header.begin_left = EPOCH, left
        for _ in range(2):
            self.position.follow(header, self.progress, now)
        return header.begin_answered == CHECKPOINT.samples


@pytest.mark.parametrize("steps", [0, 2])
def test_the_run_begins_at_the_checkpoint_of_its_founder_and_earlier_steps_count_on_top(steps: int) -> None:
    a = Node(founder=True)
    a.train(steps)
    assert a.ask()
    assert a.progress.totals() == Totals(60 + steps, 600 + 10 * steps)
    assert SCRIPT_CHECKPOINT not in [entry.node for entry in a.progress.of_nodes()]


def test_another_node_waits_for_the_position_of_the_founder() -> None:
    a, b = Node(founder=True), Node(founder=False)
    assert not b.ask()
    a.ask()
    b.progress.hear(a.progress.entries())
    assert b.ask()
    assert b.progress.totals() == CHECKPOINT


@pytest.mark.parametrize("heard", [False, True])
def test_the_position_counts_once_if_the_founder_is_late(heard: bool) -> None:
    a, b = Node(founder=True), Node(founder=False)
    a.train(0)
    b.ask()
    assert b.ask(FOUNDER_S)
    a.progress.hear(b.progress.entries() if heard else ())
    assert a.ask()
    a.progress.hear(b.progress.entries())
    assert a.progress.totals() == b.progress.totals() == CHECKPOINT


def test_the_checkpoint_of_another_node_does_not_move_a_run_that_trains_from_the_start() -> None:
    b = Node(founder=False)
    b.train(5)
    b.ask()
    assert b.ask(FOUNDER_S)
    assert b.progress.totals() == Totals(5, 50)


def test_a_run_that_has_lost_all_its_training_begins_at_the_checkpoint_again() -> None:
    a = Node(founder=True)
    a.progress.hear([ProgressEntry(SCRIPT_CHECKPOINT, 60, 600), ProgressEntry(NodeId("b", 1), 5, 50)])
    a.progress.lost = a.progress.counted()
    assert a.ask()
    assert a.progress.totals() == CHECKPOINT


@pytest.mark.parametrize("asked", [AskedTarget(epochs=6), AskedTarget(samples=100), AskedTarget(steps=60)])
def test_a_position_that_is_not_below_the_target_is_refused_with_a_warning(
    asked: AskedTarget, caplog: pytest.LogCaptureFixture
) -> None:
    a = Node(founder=True, asked=asked)
    assert a.ask()
    assert a.progress.totals() == Totals(0, 0)
    assert ["resumes from its own checkpoint at 600 samples" in text for text in caplog.messages] == [True]


def test_a_target_for_the_rest_of_the_loop_counts_from_the_checkpoint() -> None:
    a = Node(founder=True)
    assert a.ask(left=12 * EPOCH)
    assert a.progress.totals() == Totals(0, 0)


def test_every_packet_has_the_position() -> None:
    progress = ProgressCounter()
    progress.merge(ProgressEntry(node, 1, 1) for node in (SCRIPT_CHECKPOINT, *(NodeId("n", n) for n in range(1, 99))))
    assert all(SCRIPT_CHECKPOINT in [one.node for one in progress.sample(4, random.Random(n))] for n in range(5))
