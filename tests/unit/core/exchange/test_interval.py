"""The interval between exchanges: its choice, the measured cost, and the steps at which exchanges start."""

from __future__ import annotations

import itertools
import random
from dataclasses import replace

import pytest

from adpsgd_node.core.exchange.encoding import QUARTER, SMALL_ELEMENTS
from adpsgd_node.core.exchange.pacing import COLD_CACHES, MAX_ANSWERS, Countdown, ScriptCost, Spent
from adpsgd_node.core.gain.estimates import Estimates
from adpsgd_node.core.gain.instability import Stride
from adpsgd_node.core.gain.interval import Situation, best_interval, similarity_at, speed_at
from adpsgd_node.core.gain.rule import Gain, RuledOut

SIMILARITY = 0.1
COSTLY = Situation(nodes=2, machines=2, cost=1.0, steps=10_000)


def estimates(interval: float = 20) -> Estimates:
    """Return those of a run with mostly noisy gradients that has exchanged at this interval."""
    found = Estimates()
    for _ in range(100):
        found.compared(SIMILARITY, 10)
    found.interval.steps = interval
    return found


@pytest.mark.parametrize("nodes", [2, 4, 32])
@pytest.mark.parametrize("cost", [0.0, 0.02, 0.1, 0.3, 1.0, 5.0])
def test_no_interval_ends_the_run_much_sooner_than_the_chosen_one(nodes: int, cost: float) -> None:
    def speed(steps: float) -> float:
        gain = Gain.of(nodes, nodes, similarity_at(SIMILARITY, steps / 20), steps, ceiling=nodes)
        return gain.speed_up / (1 + cost / steps)

    chosen = best_interval(replace(COSTLY, nodes=nodes, machines=nodes, cost=cost), estimates())
    assert speed(chosen) >= 0.965 * max(speed(steps) for steps in range(1, 21))


def settled_interval(cost: float) -> float:
    """Return the interval at which a node arrives. Each choice is at most twice the measured interval."""
    interval = 20.0
    for _ in range(8):
        interval = best_interval(replace(COSTLY, cost=cost), estimates(interval))
    return interval


def test_the_interval_grows_with_the_cost_from_a_few_steps_to_two_hundred() -> None:
    chosen = [settled_interval(cost) for cost in (0.0, 0.05, 0.3, 2.0, 7.0, 100.0)]
    assert chosen == sorted(chosen)
    assert 2 <= chosen[0] <= 5
    assert chosen[-1] == 200


def test_an_interval_is_longer_than_twenty_steps_only_if_that_saves_time() -> None:
    assert settled_interval(1.0) == 20
    found, situation = estimates(), replace(COSTLY, cost=7.0)
    assert speed_at(situation, found, settled_interval(7.0)) > 1.1 * speed_at(situation, found, 20)


def test_divided_steps_on_a_local_network_give_up_at_most_a_percent_for_fewer_bytes() -> None:
    situation, found = replace(COSTLY, cost=0.02, divisor=2, value_bytes=0.0), estimates(2)
    best = max(speed_at(situation, found, steps) for steps in (1, 1.5, 2, 3, 4))
    assert speed_at(situation, found, best_interval(situation, found)) >= 0.99 * best


def test_of_equally_good_intervals_the_longest_is_taken() -> None:
    alike = Estimates()  # all nodes compute the same gradient, so no interval gives a gain
    alike.interval.steps = 20
    assert best_interval(replace(COSTLY, cost=0.0), alike) == 20


@pytest.mark.parametrize(("nodes", "steps"), [(1, 10_000), (4, 0), (4, 10_000)])
def test_a_large_model_sends_at_most_three_tenths_of_a_byte_for_each_parameter_and_step(nodes: int, steps: int) -> None:
    situation = Situation(nodes=nodes, machines=nodes, cost=0.0, steps=steps, elements=SMALL_ELEMENTS + 1)
    assert QUARTER.value_bytes / best_interval(situation, estimates()) <= 0.3


def test_with_four_bits_a_large_model_may_be_exchanged_twice_as_often() -> None:
    situation = Situation(nodes=4, machines=4, cost=0.0, steps=0, elements=SMALL_ELEMENTS + 1, value_bytes=0.5)
    assert best_interval(situation, estimates()) == 2


def test_a_short_run_has_frequent_exchanges_whatever_they_cost() -> None:
    assert [best_interval(replace(COSTLY, steps=steps), estimates()) for steps in (99, 100, 500)] == [1, 4, 20]


def test_the_interval_at_most_doubles() -> None:
    assert best_interval(COSTLY, estimates(interval=3)) == 6


def test_a_node_that_has_not_averaged_lately_tries_in_each_step() -> None:
    assert best_interval(replace(COSTLY, nodes=1), estimates()) == 1


def test_without_outer_momentum_the_interval_stays_where_the_rate_gives_all_of_the_gain() -> None:
    chosen = best_interval(replace(COSTLY, ruled_out=RuledOut.OUTER_MOMENTUM), estimates())
    assert Gain.of(2, 2, SIMILARITY, chosen).outer_part == 0


def swinging(interval: int) -> Estimates:
    found = estimates(interval)
    for _ in range(100):
        found.stepped(Stride(steps=interval, length=1.0, turn=-0.5))
    return found


def test_a_gain_that_backs_off_gets_frequent_exchanges_if_they_are_cheap() -> None:
    jumped = estimates()
    jumped.trust.value = 0.5
    for found in (jumped, swinging(2)):
        assert best_interval(replace(COSTLY, cost=0.02), found) == 1
    assert 1 < best_interval(replace(COSTLY, cost=0.31), jumped) <= 10


def test_changes_that_undo_each_other_over_many_steps_are_no_reason_to_exchange_more_often() -> None:
    situation = replace(COSTLY, cost=0.1)
    assert best_interval(situation, swinging(20)) == best_interval(situation, estimates())


def test_the_cost_is_the_lost_time_of_an_exchange_in_undisturbed_steps() -> None:
    cost = ScriptCost()
    for count in range(100):  # ten steps of 10 ms, and an exchange of 5 ms
        cost.update(Spent(seconds=0.105 * count, lost_s=0.005 * count, steps=10 * count, exchanges=count))
    assert cost.steps == pytest.approx(0.5 * COLD_CACHES)


def test_exchanges_during_a_pause_of_the_script_give_no_cost() -> None:
    cost = ScriptCost()
    for count in range(100):
        cost.update(Spent(seconds=count, lost_s=count, steps=0, exchanges=count))
    assert cost.steps == 0


@pytest.mark.parametrize("interval", [1, 3, 10, 1 / 0.3])
def test_a_countdown_that_hears_only_of_the_steps_it_names_loses_no_exchange(interval: float) -> None:
    countdown, steps = Countdown(random.Random(0)), 0
    countdown.interval = interval
    for _ in range(30):
        left = countdown.steps_left
        assert countdown.stepped(left - 1) == 0
        assert countdown.stepped(1) == 1
        steps += left
    assert steps == pytest.approx(30 * interval, abs=0.5)


@pytest.mark.parametrize("nodes", [2, 4, 16])
@pytest.mark.parametrize("interval", [4, 20])
def test_exchanges_of_both_roles_together_keep_the_interval(nodes: int, interval: int) -> None:
    rng, steps, exchanges, together = random.Random(0), 4000, 0, 0
    countdowns = [Countdown(rng) for _ in range(nodes)]
    for countdown in countdowns:
        countdown.interval = interval
    for _ in range(steps):
        starting = [one for one in countdowns if one.stepped(1)]
        for one in starting:
            rng.choice([other for other in countdowns if other is not one]).answered()
        exchanges, together = exchanges + len(starting), together + (len(starting) == nodes)
    assert steps * nodes / (2 * exchanges) == pytest.approx(interval, rel=0.06)
    assert together < exchanges / interval, "nodes that began in lockstep do not stay so"


def test_a_node_that_is_called_in_every_step_still_calls_others() -> None:
    countdown = Countdown(random.Random(0))
    assert all(countdown.answered() or countdown.stepped(1) for _ in range(10))
    countdown.interval = 2
    started = [step for step in range(200) if countdown.answered() or countdown.stepped(1)]
    assert len(started) > 5
    assert max(later - earlier for earlier, later in itertools.pairwise(started)) <= 3 * MAX_ANSWERS


@pytest.mark.parametrize(("nodes", "interval"), [(2, 2), (4, 1.5), (16, 1)])
def test_the_budget_lengthens_the_interval_of_divided_steps_as_far_as_that_costs_a_twentieth(nodes, interval) -> None:
    found = Estimates(ceiling=128)
    for _ in range(100):
        found.compared(0.5, 1, gradients=0.1)
    distant = Situation(nodes=nodes, machines=nodes, steps=1000, divisor=nodes, elements=10**6, value_bytes=0.5)
    assert best_interval(distant, found) == interval
    assert speed_at(distant, found, interval) >= 0.95 * speed_at(distant, found, 1)
    assert best_interval(replace(distant, metered=True), found) == 2
    found.like_adam = False
    assert speed_at(distant, found, best_interval(distant, found)) >= 0.99 * speed_at(distant, found, 1)
