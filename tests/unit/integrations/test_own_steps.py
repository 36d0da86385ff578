"""The steps that a node is still to make follow from its share of what the run did lately."""

from __future__ import annotations

import pytest

from adpsgd_node.integrations.common import OwnSteps
from adpsgd_node.trainer.progress import Progress

BATCH = 10
TARGET = 100_000


def at(samples: int, nodes: int = 2, target: int = TARGET) -> Progress:
    return Progress(steps=0, samples=samples, target_samples=target, epoch=None, fraction=0, nodes=nodes)


def test_nodes_are_taken_to_be_alike_at_first() -> None:
    assert OwnSteps(BATCH, 0, at(0)).left(0, at(0)) == 5000
    assert OwnSteps(BATCH, 700, at(50_000, nodes=5)).left(700, at(50_000, nodes=5)) == 1000


def test_without_a_target_nothing_is_known() -> None:
    assert OwnSteps(BATCH, 0, at(0, target=0)).left(9, at(90, target=0)) is None


@pytest.mark.parametrize("part", [0.1, 0.5, 0.9])
def test_a_node_finds_out_its_part(part: float) -> None:
    steps, step = OwnSteps(BATCH, 0, at(0)), 0
    while (trained := round(step * BATCH / part)) < TARGET / 2:
        left = steps.left(step, at(trained))
        step += 1
    assert left == pytest.approx(TARGET / 2 * part / BATCH, rel=0.1)


def test_only_what_was_made_lately_shows_the_part() -> None:
    steps, trained = OwnSteps(BATCH, 0, at(0)), 0
    for step in range(2000):  # others come after a thousand steps
        trained += BATCH if step < 1000 else 4 * BATCH
        left = steps.left(step + 1, at(trained, nodes=1 if step < 1000 else 4))
    assert left == pytest.approx((TARGET - trained) / BATCH / 4, rel=0.1)


def test_nothing_is_left_behind_the_target() -> None:
    assert OwnSteps(BATCH, 0, at(0)).left(9000, at(TARGET + 50)) == 0
