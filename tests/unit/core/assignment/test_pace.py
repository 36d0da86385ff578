"""The speed of a node is that of its steps, not of its pauses."""

from __future__ import annotations

import pytest

from adpsgd_node.core.assignment.holdings import Pace


def steady(steps: int = 10) -> Pace:
    """Train 8 samples a second."""
    pace = Pace()
    pace.begin(0.0)
    for step in range(1, steps + 1):
        pace.trained(8, float(step), more=True)
    return pace


def test_it_is_the_mean_of_the_steps() -> None:
    assert steady().speed(10.0) == pytest.approx(8.0)


def test_it_is_unknown_before_the_first_step_ended() -> None:
    pace = Pace()
    pace.begin(0.0)

    assert pace.speed(5.0) == 0.0


def test_a_first_step_that_takes_longer_than_that_of_others_shows_a_slow_node() -> None:
    pace = Pace()
    pace.begin(0.0)

    assert pace.speed(1.0, samples=8, usual=4.0) == 0.0
    assert pace.speed(10.0, samples=8, usual=4.0) == 0.8


def test_time_without_samples_does_not_count() -> None:
    pace = steady()
    pace.trained(8, 11.0, more=False)

    assert pace.speed(500.0) == pytest.approx(8.0)
    pace.begin(500.0)
    pace.trained(8, 501.0, more=False)
    assert pace.speed(501.0) == pytest.approx(8.0)


def test_a_node_that_hangs_becomes_slower() -> None:
    pace = steady()

    assert pace.speed(12.0) == pytest.approx(8.0)
    assert pace.speed(200.0) < 0.5


def test_the_current_step_runs_for_no_longer_than_the_last_one() -> None:
    pace = steady()

    assert (pace.elapsed_s(10.25), pace.elapsed_s(50.0)) == (0.25, 1.0)
    pace.trained(8, 11.0, more=False)
    assert pace.elapsed_s(12.0) == 0.0
