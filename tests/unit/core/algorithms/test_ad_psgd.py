from __future__ import annotations

import random
from collections import Counter

import pytest

from adpsgd_node.core.algorithms.ad_psgd import (
    AGREED_INTERVAL_S,
    FIRST_BACKOFF_S,
    FIRST_BUSY_RETRY_S,
    IDLE_INTERVAL_S,
    LARGEST_BACKOFF_S,
    LARGEST_BUSY_PAUSE_S,
    LARGEST_BUSY_RETRY_S,
    LARGEST_CLOSE_INTERVAL_S,
    LEAST_JITTER,
    MAX_PARTNERS,
    REST,
    STEPLESS_INTERVAL_S,
    Activity,
    ActivityChanged,
    AdPsgd,
    Due,
    ExchangeEnded,
    NeighborRenewed,
    NeighborsChanged,
    StartExchange,
    Stepped,
)
from adpsgd_node.core.exchange.frame import Outcome


def _policy(*names: str, activity: Activity = Activity.STEPPING, rate: float = 1.0, seed: int = 1) -> AdPsgd:
    policy = AdPsgd(exchanges_per_step=rate, rng=random.Random(seed))
    policy.handle(NeighborsChanged(names), 0.0)
    policy.handle(ActivityChanged(activity), 0.0)
    return policy


def test_steps_start_one_exchange_at_a_time_and_a_slow_network_builds_no_backlog() -> None:
    policy = _policy("a")
    assert policy.handle(Stepped(1), 0.0) == (StartExchange("a"),)
    assert policy.handle(Stepped(1000), 0.1) == ()
    ends = [policy.handle(ExchangeEnded("a", Outcome.COMPLETE), 0.2) for _ in range(4)]
    assert ends == [(StartExchange("a"),), (StartExchange("a"),), (), ()]


@pytest.mark.parametrize(("rate", "expected"), [(0.25, 10), (1.0, 40)])
def test_pace_follows_exchanges_per_step(rate: float, expected: int) -> None:
    policy = _policy("a", rate=rate)
    started = 0
    for step in range(40):
        started += len(policy.handle(Stepped(1), float(step)))
        policy.handle(ExchangeEnded("a", Outcome.COMPLETE), step + 0.5)
    assert started == expected


def test_neighbors_are_drawn_uniformly() -> None:
    policy = _policy("a", "b", "c", "d")
    drawn: Counter[str] = Counter()
    for step in range(4000):
        for action in policy.handle(Stepped(1), float(step)):
            drawn[action.peer] += 1
            policy.handle(ExchangeEnded(action.peer, Outcome.COMPLETE), step + 0.5)
    assert sum(drawn.values()) == 4000
    assert all(abs(count - 1000) < 5 * (1000 * 0.75) ** 0.5 for count in drawn.values()), drawn


def test_busy_neighbor_costs_nothing_and_another_is_asked_at_once() -> None:
    policy = _policy("a", "b")
    (first,) = policy.handle(Stepped(1), 0.0)
    (second,) = policy.handle(ExchangeEnded(first.peer, Outcome.DECLINED), 0.0)
    assert {first.peer, second.peer} == {"a", "b"}
    assert policy.handle(ExchangeEnded(second.peer, Outcome.DECLINED), 0.0) == ()
    assert policy.deadline() == FIRST_BUSY_RETRY_S
    assert len(policy.expire(FIRST_BUSY_RETRY_S)) == 1


def test_neighbor_that_stays_busy_is_asked_ever_more_seldom_until_it_is_not() -> None:
    policy = _policy("a")
    policy.handle(Stepped(1), 0.0)
    now, pauses = 0.0, []
    for _ in range(6):
        policy.handle(ExchangeEnded("a", Outcome.DECLINED), now)
        due = policy.deadline()
        pauses.append(due - now)
        assert policy.expire(due) == (StartExchange("a"),)
        now = due
    assert pauses == pytest.approx([0.005, 0.01, 0.02, 0.04, LARGEST_BUSY_RETRY_S, LARGEST_BUSY_RETRY_S])
    policy.handle(ExchangeEnded("a", Outcome.COMPLETE), now)
    policy.handle(Stepped(1), now)
    policy.handle(ExchangeEnded("a", Outcome.DECLINED), now)
    assert policy.deadline() == now + FIRST_BUSY_RETRY_S


@pytest.mark.parametrize("outcome", [Outcome.BROKEN, Outcome.UNREACHABLE, Outcome.REFUSED])
def test_failing_neighbor_is_left_alone_for_a_time_that_doubles(outcome: Outcome) -> None:
    policy = _policy("a")
    policy.handle(Stepped(2), 0.0)
    now = 0.0
    for length in (FIRST_BACKOFF_S, 2 * FIRST_BACKOFF_S, 4 * FIRST_BACKOFF_S):
        policy.handle(ExchangeEnded("a", outcome), now)
        due = policy.deadline()
        assert now + LEAST_JITTER * length <= due <= now + length
        assert policy.expire(due) == (StartExchange("a"),)
        policy.handle(Stepped(1), due)
        now = due


def test_backoff_never_exceeds_its_limit_and_ends_with_a_good_exchange() -> None:
    policy, now = _policy("a", activity=Activity.IDLE), 0.0
    for _ in range(50):
        policy.handle(ExchangeEnded("a", Outcome.BROKEN), now)
        due = policy.deadline()
        assert due <= now + LARGEST_BACKOFF_S
        policy.expire(due)
        now = due
    policy.handle(ExchangeEnded("a", Outcome.COMPLETE), now)
    assert policy.deadline() == now + IDLE_INTERVAL_S


def test_nodes_that_lost_the_same_neighbor_do_not_come_back_together_but_ask_another_boot_at_once() -> None:
    policies = [_policy("a", activity=Activity.IDLE, seed=seed) for seed in range(20)]
    for policy in policies:
        policy.handle(ExchangeEnded("a", Outcome.UNREACHABLE), 0.0)
    assert len({policy.deadline() for policy in policies}) == 20
    assert policies[0].handle(NeighborRenewed("a"), 0.01) == (StartExchange("a"),)


def test_stopped_node_starts_nothing_and_one_without_a_trainer_goes_on_mixing_slowly() -> None:
    policy = _policy("a", activity=Activity.STOPPED)
    assert (policy.handle(Stepped(5), 0.0), policy.deadline()) == ((), None)
    assert policy.handle(ActivityChanged(Activity.IDLE), 5.0) == (StartExchange("a"),)
    assert policy.handle(ExchangeEnded("a", Outcome.COMPLETE), 6.0) == ()
    assert policy.deadline() == 6.0 + IDLE_INTERVAL_S


def test_settling_node_meets_the_neighbors_that_are_due_back_to_back_and_rests_once_none_is() -> None:
    policy = _policy("a", "b", "c", activity=Activity.STOPPED)
    policy.handle(Due(("b",)), 0.0)
    assert policy.handle(ActivityChanged(Activity.SETTLING), 0.0) == (StartExchange("b"),)
    assert policy.handle(ExchangeEnded("b", Outcome.COMPLETE), 0.1) == (StartExchange("b"),)
    policy.handle(Due(("c",)), 0.2)
    assert policy.handle(ExchangeEnded("b", Outcome.CLOSE), 0.2) == (StartExchange("c"),)
    policy.handle(Due(()), 1.0)
    assert (policy.handle(ExchangeEnded("c", Outcome.COMPLETE), 1.0), policy.deadline()) == ((), None)


def test_settling_node_does_not_hurry_the_close_ones_while_a_far_one_is_unreachable() -> None:
    policy = _policy("a", "dead", activity=Activity.STOPPED)
    policy.handle(Due(("dead",)), 0.0)
    assert policy.handle(ActivityChanged(Activity.SETTLING), 0.0) == (StartExchange("dead"),)
    assert policy.handle(ExchangeEnded("dead", Outcome.UNREACHABLE), 0.0) == ()
    assert policy.expire(FIRST_BACKOFF_S) == (StartExchange("dead"),)


@pytest.mark.parametrize(
    ("exchange_s", "least_s", "most_s"),
    [(0.01, LARGEST_BUSY_RETRY_S, LARGEST_BUSY_RETRY_S), (4.0, 1.0, 2.0), (600.0, 5.0, LARGEST_BUSY_PAUSE_S)],
)
def test_settling_node_asks_a_busy_neighbor_a_few_times_an_exchange(exchange_s, least_s, most_s) -> None:
    policy = _policy("a", "b", activity=Activity.SETTLING)
    policy.handle(Due(("a",)), 0.0)
    policy.handle(ExchangeEnded("a", Outcome.COMPLETE, exchange_s), 0.0)
    assert policy.handle(ExchangeEnded("a", Outcome.DECLINED), 0.0) == ()
    assert least_s <= policy.deadline() <= most_s


def test_node_of_a_large_run_has_few_partners_at_a_time_and_all_in_the_long_run() -> None:
    policy, drawn = _policy(*(f"n{number}" for number in range(127))), []
    for _ in range(30_000):
        (start,) = policy.handle(Stepped(1), 0.0)
        policy.handle(ExchangeEnded(start.peer, Outcome.COMPLETE), 0.0)
        drawn.append(start.peer)
    assert max(len(set(drawn[first : first + 50])) for first in range(0, len(drawn), 50)) <= 2.5 * MAX_PARTNERS
    assert len(set(drawn)) == 127


def test_node_alone_waits_for_neighbors() -> None:
    policy = _policy()
    assert policy.handle(Stepped(3), 0.0) == ()
    assert policy.deadline() is None
    assert policy.handle(NeighborsChanged(("a",)), 1.0) == (StartExchange("a"),)


def test_busy_neighbors_are_not_stormed_while_another_is_left_alone() -> None:
    policy = _policy("a", "b")
    policy.handle(Stepped(2), 0.0)
    started: list[str] = []
    outcomes = {"a": Outcome.UNREACHABLE, "b": Outcome.DECLINED}
    now, running = 0.0, "a" if policy._running == "a" else "b"
    for _ in range(20):
        actions = policy.handle(ExchangeEnded(running, outcomes[running]), now)
        if running == "a":
            actions += policy.handle(Stepped(1), now)  # what was unreachable has cost one
        while not actions:
            due = policy.deadline()
            assert due > now, "something is due now, yet nothing is started"
            now, actions = due, policy.expire(due)
        running = actions[0].peer
        started.append(running)
    assert now >= 0.05, f"{len(started)} exchanges were asked for within {now} s"


def test_over_a_slow_link_exchanges_follow_each_other_without_a_pause() -> None:
    policy = _policy("a")
    policy.handle(Stepped(2), 0.0)
    assert policy.handle(ExchangeEnded("a", Outcome.COMPLETE, 30.0), 30.0) == (StartExchange("a"),)


def test_node_that_has_finished_averages_once_for_each_step_of_the_others() -> None:
    policy = _policy("a")
    policy.handle(Stepped(1), 0.0)
    policy.handle(Stepped(2), 0.0)
    assert policy.handle(ActivityChanged(Activity.FOLLOWING), 1.0) == ()
    assert policy.handle(ExchangeEnded("a", Outcome.COMPLETE), 2.0) == (), "it has credit for its own steps"
    assert policy.handle(Stepped(0.5), 3.0) == ()
    assert policy.handle(Stepped(0.5), 4.0) == (StartExchange("a"),)
    policy.handle(Stepped(2.0), 5.0)
    assert policy.handle(ExchangeEnded("a", Outcome.COMPLETE, 10.0), 14.0) == ()
    assert policy.deadline() == 14.0 + REST * 10.0


@pytest.mark.parametrize(
    ("activity", "first"), [(Activity.SETTLING, AGREED_INTERVAL_S), (Activity.IDLE, IDLE_INTERVAL_S)]
)
def test_close_models_are_compared_ever_more_seldom(activity: Activity, first: float) -> None:
    policy, now, pauses = _policy("a", activity=activity), 0.0, []
    policy.handle(Due(("a",)), now)
    for _ in range(10):
        policy.handle(ExchangeEnded("a", Outcome.CLOSE, 0.01), now)
        due = policy.deadline()
        pauses.append(due - now)
        assert policy.expire(due) == (StartExchange("a"),)
        now = due
    assert pauses[:3] == pytest.approx([min(times * first, LARGEST_CLOSE_INTERVAL_S) for times in (1, 2, 4)])
    assert pauses[-1] == pytest.approx(LARGEST_CLOSE_INTERVAL_S)
    policy.handle(ExchangeEnded("a", Outcome.CLOSE, 60.0), now)
    assert policy.deadline() == now + REST * 60.0


def test_neighbor_that_may_differ_does_not_wait_for_the_next_comparison_of_close_models() -> None:
    policy = _policy("a", "b", activity=Activity.SETTLING)
    policy.handle(Due(("a",)), 0.0)
    assert policy.handle(ExchangeEnded("a", Outcome.CLOSE, 60.0), 0.0) == ()
    assert policy.handle(Due(("b",)), 10.0) == (StartExchange("b"),)


def test_comparisons_over_a_slow_link_leave_room_for_the_exchange_that_keeps_a_neighbor_busy() -> None:
    policy = _policy("a", "b", activity=Activity.SETTLING)
    policy.handle(Due(("a", "b")), 0.0)
    assert policy.handle(ExchangeEnded("a", Outcome.DECLINED, 20.0), 20.0) == ()
    assert policy.deadline() == 20.0 + LARGEST_BUSY_PAUSE_S


def test_nodes_that_have_finished_average_at_times_while_the_others_make_no_steps() -> None:
    policy = _policy("a")
    policy.handle(ActivityChanged(Activity.FOLLOWING), 1.0)
    assert policy.deadline() == 1.0 + STEPLESS_INTERVAL_S
    assert policy.expire(1.0 + STEPLESS_INTERVAL_S) == (StartExchange("a"),)
    assert policy.handle(ExchangeEnded("a", Outcome.COMPLETE, 1.0), 30.0) == ()
    assert policy.deadline() == 1.0 + 2 * STEPLESS_INTERVAL_S
