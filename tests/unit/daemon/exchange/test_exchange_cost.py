"""What exchanges cost during training, and what keeps a node from more of them."""

from __future__ import annotations

from dataclasses import replace

import pytest

from adpsgd_node.core.exchange.frame import Decline, DeclineReason, Outcome, Role
from adpsgd_node.daemon.exchange.exchange_report import ExchangeReport
from adpsgd_node.daemon.exchange.exchange_statistics import ExchangeCost
from adpsgd_node.ids import NodeId

STARTED = ExchangeReport(
    role=Role.INITIATOR, peer=NodeId("b", 1), outcome=Outcome.COMPLETE, seconds=2.0, bytes_sent=10_000_000
)
ANSWERED = replace(STARTED, role=Role.RESPONDER)
BUSY = replace(STARTED, outcome=Outcome.DECLINED, decline=Decline(DeclineReason.BUSY), seconds=0.0, bytes_sent=0)
HELD_BACK = 20
"""Steps between exchanges of a node that wants one in every step."""


def after(
    report: ExchangeReport, steps: float = HELD_BACK, *, turn_s: float = 0.0, busy_s: float = 0.0, pause_s: float = 0.0
) -> ExchangeCost:
    """Exchange ten times, each time after so many steps and these delays."""
    cost, now = ExchangeCost(), 0.0
    for number in range(10):
        now += pause_s + turn_s
        cost.waited_for_turn(turn_s)
        if busy_s:
            cost.note(BUSY, int(number * steps), now)
            cost.note(BUSY, int(number * steps), now + busy_s / 2)
        now += busy_s + report.seconds
        cost.note(report, int(number * steps), now)
    return cost


def test_costs_are_named_and_the_rate_where_nothing_else_sets_the_pace() -> None:
    assert after(STARTED).describe(1.0) == (
        "this node averages its model with another node every 20 steps. This takes 2 s (5 MB/s). Per training step, "
        "this node sends 500 kB"
    )


@pytest.mark.parametrize(
    ("steps", "asked", "often"),
    [
        (1, 1.0, "every step, as"),
        (20, 0.05, "every 20 steps, as"),
        (0.5, 2.0, "every step (it starts 2 exchanges per step, as"),
        (0.25, 4.0, "every step (it starts 4 exchanges per step, as"),
    ],
)
def test_a_node_that_averages_as_often_as_asked_is_not_held_back(steps: float, asked: float, often: str) -> None:
    said = after(replace(STARTED, upload_pause_s=1.9), steps, turn_s=9.0).describe(asked)
    assert f"with another node {often} --exchanges-per-step asks" in said
    assert ". This takes 2 s. Per" in said


def test_exchanges_that_peers_start_do_not_count_as_asked_for() -> None:
    cost = ExchangeCost()
    for step in range(0, 200, 20):
        cost.note(STARTED, step, step)
        cost.note(ANSWERED, step + 10, step + 10)
    assert "every 10 steps (it starts an exchange every 20 steps, as --exchanges-per-step asks)" in cost.describe(0.05)


@pytest.mark.parametrize(
    ("cost", "reason"),
    [
        (after(replace(STARTED, upload_pause_s=1.9)), "--max-bandwidth limits what this node sends"),
        (after(replace(STARTED, turn_wait_s=1.9)), "the training script keeps the processors busy"),
        (after(replace(STARTED, seconds=0.1), turn_s=0.5), "the training script keeps the processors busy"),
        (after(STARTED, busy_s=5.0), "the other nodes are averaging with each other"),
    ],
)
def test_the_delay_that_takes_most_of_the_time_is_named(cost: ExchangeCost, reason: str) -> None:
    assert f"every 20 steps (not more often, because {reason}). This takes" in cost.describe(1.0)
    assert "/s" not in cost.describe(1.0)


def test_a_script_that_needs_the_processors_is_not_blamed_for_a_slow_link() -> None:
    cost = after(replace(STARTED, seconds=40.0, turn_wait_s=3.0), turn_s=2.0, busy_s=1.0)
    assert "every 20 steps. This takes 40 s (250 kB/s)" in cost.describe(1.0)


def test_time_in_which_a_declined_exchange_waits_for_the_processors_is_not_the_peers() -> None:
    cost = ExchangeCost()
    for now in range(0, 100, 10):
        cost.note(BUSY, 2 * now, now + 1.0)
        cost.waited_for_turn(6.0)
        cost.note(STARTED, 2 * now, now + 9.0)
    assert "the training script keeps the processors busy" in cost.describe(1.0)


@pytest.mark.parametrize("pause_s", [2.0, 60.0])
def test_the_pause_after_long_exchanges_is_a_cost_and_no_reason(pause_s: float) -> None:
    said = after(STARTED, pause_s=pause_s).describe(1.0)
    assert "every 20 steps. This takes 2 s (5 MB/s). Then it pauses for 2 s, to leave" in said


def test_no_pause_is_named_after_short_exchanges() -> None:
    assert "pauses" not in after(replace(STARTED, seconds=0.01), pause_s=0.02).describe(1.0)


def test_a_time_of_minutes_is_written_as_such() -> None:
    assert "This takes 2 min (" in after(replace(STARTED, seconds=120.0)).describe(1.0)


@pytest.mark.parametrize("role", list(Role))
def test_exchanges_while_the_script_makes_no_steps_change_no_mean(role: Role) -> None:
    cost = after(STARTED)
    before = cost.describe(1.0)
    for now in range(100, 200):
        cost.note(replace(STARTED, role=role, seconds=50.0, bytes_sent=7), 9 * HELD_BACK, now)
    assert cost.describe(1.0) == before


def test_bytes_sent_while_the_script_makes_no_steps_count_with_the_next_one() -> None:
    cost = ExchangeCost()
    for _ in range(3):
        cost.note(ANSWERED, 10, 1.0)
    cost.note(ANSWERED, 20, 2.0)
    assert "this node sends 3 MB" in cost.describe(1.0)


def test_a_restarted_script_with_fewer_steps_changes_no_mean() -> None:
    cost = after(STARTED)
    before = cost.describe(1.0)
    cost.note(STARTED, 0, 100.0)
    assert cost.describe(1.0) == before


def test_exchanges_that_only_peers_start_are_measured_without_a_reason() -> None:
    said = after(ANSWERED).describe(1.0)
    assert "every 20 steps. This takes 2 s. Per training step, this node sends 500 kB" in said


def test_exchanges_of_both_roles_count() -> None:
    cost = ExchangeCost()
    for step in range(0, 200, 20):
        cost.note(STARTED, step, step)
        cost.note(ANSWERED, step + 10, step + 10)
    assert "with another node every 10 steps" in cost.describe(1.0)
    assert "this node sends 1 MB" in cost.describe(1.0)


def test_broken_exchanges_count_only_their_bytes() -> None:
    cost = after(STARTED)
    cost.note(replace(STARTED, outcome=Outcome.BROKEN, seconds=50.0, bytes_sent=100_000_000), 190, 100.0)
    cost.note(STARTED, 200, 102.0)
    said = cost.describe(1.0)
    assert "every 20 steps. This takes 2 s (5 MB/s). Per training step, this node sends 1.3 MB" in said


def test_nothing_is_said_before_two_exchanges() -> None:
    cost = ExchangeCost()
    cost.note(STARTED, 5, 1.0)
    assert cost.describe(1.0) == ""


def test_bytes_that_round_to_a_thousand_kilobytes_are_a_megabyte() -> None:
    assert "sends 1 MB" in after(replace(STARTED, bytes_sent=999_600), 1).describe(1.0)
