"""A loss is too high if it stays so; single batches do not count."""

from __future__ import annotations

import math
import random

import pytest

from adpsgd_node.core.outlier import HIGH, WINDOW, LossWatch


def test_a_loss_that_stays_high_is_named_with_both_values_until_it_falls() -> None:
    watch = LossWatch()
    for _ in range(WINDOW):
        watch.note(4.0, [1.0, 1.0, 9.0])
    assert watch.high == (4.0, 1.0)
    for _ in range(5):
        watch.note(1.0, [1.0])
    assert watch.high is None


def test_losses_of_single_samples_are_no_alarm() -> None:
    watch, rng = LossWatch(), random.Random(0)
    for _ in range(50_000):
        watch.note(rng.lognormvariate(0, 3), [rng.lognormvariate(0, 3)])
        assert watch.high is None


@pytest.mark.parametrize(("own", "other"), [(-1.0, -1.0), (1e-7, 3e-9)])
def test_losses_below_zero_or_near_a_perfect_fit_are_never_too_high(own: float, other: float) -> None:
    watch = LossWatch()
    for _ in range(100):
        watch.note(own, [other])
    assert watch.high is None


@pytest.mark.parametrize(("own", "needed"), [(1.0, WINDOW - HIGH + 1), (4.0, WINDOW), (math.nan, WINDOW)])
def test_few_good_losses_decide_and_a_window_of_others(own: float, needed: int) -> None:
    watch = LossWatch()
    for _ in range(needed):
        assert not watch.decided
        watch.note(own, [1.0])
    assert watch.decided
    assert (watch.high is not None) == (own == 4.0)
