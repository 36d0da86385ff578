"""Two nodes find a lasting difference of their rates, and take no schedule that both follow for one."""

from __future__ import annotations

import math
import random
from collections.abc import Callable

import pytest

from adpsgd_node.core.rate_history import MAX_SPANS, REPORTED_SPANS, ComparedRates, RateHistory, RateSpan

Schedule = Callable[[float], float]
"""Returns the rate at a fraction of the run."""

RUN_S, SAMPLES_PER_S = 60, 1000
SCHEDULES: dict[str, Schedule] = {
    "cuts": lambda done: 0.1 ** int(4 * done),
    "warm-up and cosine": lambda done: min(10 * done, (1 + math.cos(math.pi * done)) / 2),
    "steep decay": lambda done: 1e-4**done,
    "long cycles": lambda done: 0.01 + abs(5 * done % 1 - 0.5),
    "short cycles": lambda done: 0.01 + abs(97 * done % 1 - 0.5),
    "restarts": lambda done: 1.001 - 7 * done % 1,
}


def differences(first: Schedule, second: Schedule, seed: int, batch_ratio: float = 1) -> list[ComparedRates]:
    """Return what two nodes of random speeds find. The second starts late, both pause, and rates are set a bit late."""
    rng, events = random.Random(seed), list[tuple[float, int, float]]()
    for node, schedule in enumerate((first, second)):
        now, step_s, late_s = node * rng.uniform(0, 10), rng.choice([0.05, 0.2, 1.0]), rng.uniform(0, 0.5)
        while now < RUN_S:
            rate = schedule(max(0, now - late_s) / RUN_S)
            now += step_s * rng.uniform(0.7, 1.3) + 5 * (rng.random() < step_s / 30)
            events.append((now, node, rate))
    histories, found = (RateHistory(), RateHistory()), []
    for now, node, rate in sorted(events):
        histories[node].note(int(now * SAMPLES_PER_S), rate, now)
        found.append(histories[node].compare(histories[1 - node].reported, 1 / batch_ratio if node else batch_ratio))
    return [one for one in found if one is not None and one.differs]


@pytest.mark.parametrize("schedule", SCHEDULES.values(), ids=SCHEDULES)
def test_a_schedule_that_both_nodes_follow_is_no_difference(schedule: Schedule) -> None:
    assert [seed for seed in range(10) if differences(schedule, schedule, seed)] == []


def test_a_cut_that_reaches_one_node_two_seconds_later_is_no_difference() -> None:
    cuts = SCHEDULES["cuts"]
    assert not any(differences(cuts, lambda done: cuts(done - 2 / RUN_S), seed) for seed in range(10))


@pytest.mark.parametrize("rate", [0.03, 0.8, 4.0])
def test_a_lasting_difference_is_found_with_both_values(rate: float) -> None:
    for seed in range(5):
        assert {*differences(lambda _: 1.0, lambda _: rate, seed)[0][:2]} == {1.0, rate}


def test_a_schedule_that_lags_is_found() -> None:
    assert all(differences(lambda done: 1 - done, lambda done: 1 - done / 3, seed) for seed in range(5))


@pytest.mark.parametrize(("rate", "differs"), [(1, False), (2, False), (4, False), (8, True), (0.5, True)])
def test_a_fourfold_batch_explains_up_to_a_fourfold_rate(rate: float, differs: bool) -> None:
    assert bool(differences(lambda _: 1.0, lambda _: rate, seed=1, batch_ratio=4)) == differs


def test_a_larger_batch_explains_a_slower_warm_up() -> None:
    assert not differences(lambda done: min(1, 4 * done), lambda done: min(1, 2 * done), seed=1, batch_ratio=2)


@pytest.mark.parametrize("rate", [0.0, -1.0, math.nan, math.inf])
def test_a_rate_that_is_not_a_positive_number_is_not_compared(rate: float) -> None:
    assert not differences(lambda _: 1.0, lambda _: rate, seed=1)


def steady(seconds: int) -> RateHistory:
    history = RateHistory()
    for second in range(seconds):
        history.note(second, 1.0, second)
    return history


def test_old_spans_are_forgotten_and_all_are_if_the_run_falls_back() -> None:
    history = steady(10 * MAX_SPANS)
    assert history.compare(history.reported) == (1.0, 1.0, False)
    assert history.compare(steady(50).reported) is None
    history.note(100, 1.0, 1e6)
    assert history.reported == ()


def test_spans_in_any_order_do_not_make_equal_rates_differ() -> None:
    history, rng = steady(100), random.Random(0)
    for _ in range(300):
        spans = [RateSpan(rng.randrange(200), rng.randrange(200), 1, 1) for _ in range(REPORTED_SPANS)]
        assert history.compare(spans) in (None, (1.0, 1.0, False))
