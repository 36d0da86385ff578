"""Tests of the chunks that are averaged however busy the processors are."""

import pytest

from adpsgd_node.core.exchange.processor_share import KEPT_STEPS, LEAST_BETWEEN_S, STEPS_BETWEEN, DueChunks

SLOW_S = 10.0
"""Time of a step that leaves room for all that is due."""


def taken(due: DueChunks, step: int, chunk_count: int, now: float | None = None) -> int:
    """Take as many as there are after a step."""
    count = 0
    while due.take(step, chunk_count, step * SLOW_S if now is None else now):
        count += 1
    return count


@pytest.mark.parametrize("chunk_count", [1, 7, 20, 313])
def test_the_whole_model_becomes_due_once_in_so_many_steps(chunk_count: int) -> None:
    due = DueChunks()
    assert taken(due, 1000, chunk_count) == 0  # a trainer that has stepped before begins here
    rounds = 10
    count = sum(taken(due, 1000 + step, chunk_count) for step in range(1, rounds * STEPS_BETWEEN + 1))
    assert count == pytest.approx(rounds * chunk_count, abs=1)


@pytest.mark.parametrize("step_s", [0.001, 0.01])
def test_fast_steps_make_it_due_no_more_often_than_their_processors_bear(step_s: float) -> None:
    due, seconds = DueChunks(), 20
    count = sum(taken(due, step, 10, now=step * step_s) for step in range(int(seconds / step_s) + 1))
    assert count == pytest.approx(10 * seconds / LEAST_BETWEEN_S, abs=1)


def test_no_step_is_slowed_down_by_a_whole_exchange() -> None:
    due = DueChunks()
    due.take(0, 200, 0.0)
    assert taken(due, 1000, 200) == 1 + KEPT_STEPS * 200 / STEPS_BETWEEN


def test_a_trainer_that_stands_still_or_begins_again_makes_nothing_due() -> None:
    due = DueChunks()
    due.take(500, 200, 0.0)
    assert taken(due, 501, 200, now=10.0) == 10
    assert taken(due, 501, 200, now=100.0) == 0
    assert taken(due, 0, 200, now=110.0) == 0
    assert taken(due, 1, 200, now=120.0) == 10
