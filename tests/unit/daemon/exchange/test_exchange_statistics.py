"""What exchanges cost during training, what keeps a node from more of them, and when it has had none for too long."""

from __future__ import annotations

from dataclasses import replace

import pytest

from adpsgd_node.core.exchange.frame import Decline, DeclineReason, Outcome, Role
from adpsgd_node.daemon.exchange.exchange_report import ExchangeReport
from adpsgd_node.daemon.exchange.exchange_statistics import LEAST_S, LONGEST_FIRST_S, ExchangeCost, ExchangeGap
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


@pytest.mark.parametrize(
    ("cost", "said"),
    [
        (after(STARTED), "every 20 steps. This takes 2 s (5.0 MB/s). Per training step, this node sends 500.0 kB"),
        (after(ANSWERED), "every 20 steps. This takes 2 s. Per training step, this node sends 500.0 kB"),
        (after(replace(STARTED, seconds=40.0, turn_wait_s=3.0), turn_s=2.0, busy_s=1.0), "40 s (250.0 kB/s)"),
        (after(STARTED, pause_s=60.0), "2 s (5.0 MB/s). Per"),
        (after(replace(STARTED, seconds=120.0)), "This takes 2 min ("),
        (after(replace(STARTED, bytes_sent=999_600), 1), "sends 999.6 kB"),
    ],
    ids=["started", "answered", "slow link", "script's pause", "minutes", "rounded"],
)
def test_costs_are_named_and_the_rate_where_nothing_else_sets_the_pace(cost: ExchangeCost, said: str) -> None:
    assert said in cost.describe(1.0)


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


def test_an_interval_that_the_node_has_chosen_is_not_put_down_to_an_option_or_a_limit() -> None:
    cost = after(STARTED, turn_s=9.0)
    assert "every 20 steps (more often would hardly end the run sooner)" in cost.describe(0.05, chosen=True)
    assert "every 20 steps (not more often, because" in cost.describe(0.25, chosen=True)


def test_exchanges_that_peers_start_count_but_not_as_asked_for() -> None:
    cost = ExchangeCost()
    for step in range(0, 200, 20):
        cost.note(STARTED, step, step)
        cost.note(ANSWERED, step + 10, step + 10)
    assert "every 10 steps (it starts an exchange every 20 steps, as --exchanges-per-step asks)" in cost.describe(0.05)
    assert "with another node every 10 steps" in cost.describe(1.0)
    assert "this node sends 1.0 MB" in cost.describe(1.0)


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


def test_time_in_which_a_declined_exchange_waits_for_the_processors_is_not_the_peers() -> None:
    cost = ExchangeCost()
    for now in range(0, 100, 10):
        cost.note(BUSY, 2 * now, now + 1.0)
        cost.waited_for_turn(6.0)
        cost.note(STARTED, 2 * now, now + 9.0)
    assert "the training script keeps the processors busy" in cost.describe(1.0)


@pytest.mark.parametrize("role", list(Role))
def test_exchanges_while_the_script_makes_no_steps_change_no_mean(role: Role) -> None:
    cost = after(STARTED)
    before = cost.describe(1.0)
    for now in range(100, 200):
        cost.note(replace(STARTED, role=role, seconds=50.0, bytes_sent=7), 9 * HELD_BACK, now)
    assert cost.describe(1.0) == before
    cost.note(STARTED, 0, 200.0)
    assert cost.describe(1.0) == before, "a restarted script has fewer steps"


def test_bytes_sent_while_the_script_makes_no_steps_count_with_the_next_one() -> None:
    cost = ExchangeCost()
    for _ in range(3):
        cost.note(ANSWERED, 10, 1.0)
    assert cost.describe(1.0) == "", "it takes exchanges after two different steps"
    cost.note(ANSWERED, 20, 2.0)
    assert "this node sends 3.0 MB" in cost.describe(1.0)


def test_broken_exchanges_count_only_their_bytes() -> None:
    cost = after(STARTED)
    cost.note(replace(STARTED, outcome=Outcome.BROKEN, seconds=50.0, bytes_sent=100_000_000), 190, 100.0)
    cost.note(STARTED, 200, 102.0)
    said = cost.describe(1.0)
    assert "every 20 steps. This takes 2 s (5.0 MB/s). Per training step, this node sends 1.3 MB" in said


def attempt(outcome: Outcome, *, seconds: float = 0.1, moved: bool = False, cause: str = "") -> ExchangeReport:
    moved = moved or outcome is Outcome.COMPLETE
    return ExchangeReport(
        role=Role.INITIATOR, peer=NodeId("b", 1), outcome=outcome, moved=moved, seconds=seconds, cause=cause
    )


class Trainer:
    """Steps evenly, and is looked at every second."""

    def __init__(self, step_s: float = 0.1) -> None:
        self.gap = ExchangeGap()
        self.step_s = step_s
        self.now = 0.0
        self.gap.update(0.0, 0, beside_others=True)

    def train(self, seconds: float, *, beside_others: bool = True) -> None:
        for _ in range(int(seconds)):
            self.now += 1
            self.gap.update(self.now, int(self.now / self.step_s), beside_others=beside_others)

    def first_gap_s(self, limit_s: float, *, exchanges_per_step: float = 1.0, averaged_per_s: float = 0.0) -> float:
        """Train on until there is a gap; returns after how long, infinite: none came."""
        began = self.now
        while self.now < began + limit_s:
            self.train(1)
            if self.gap.too_long(exchanges_per_step, averaged_per_s * (self.now - began)):
                return self.now - began
        return float("inf")


@pytest.mark.parametrize("outcome", [None, Outcome.REFUSED, Outcome.BROKEN, Outcome.UNREACHABLE, Outcome.DECLINED])
def test_a_minute_of_training_without_an_exchange_is_too_long_however_attempts_end(outcome: Outcome | None) -> None:
    trainer = Trainer()
    if outcome:
        trainer.gap.ended(attempt(outcome, cause="no way"))
        trainer.gap.ended(attempt(outcome, cause="still none"))
        assert (trainer.gap.failures[outcome].count, trainer.gap.failures[outcome].last.cause) == (2, "still none")
    assert trainer.first_gap_s(100) == LEAST_S + 1


def test_an_exchange_ends_the_gap_and_what_failed_before_is_forgotten() -> None:
    trainer = Trainer()
    trainer.gap.ended(attempt(Outcome.BROKEN))
    trainer.train(100)
    trainer.gap.ended(attempt(Outcome.COMPLETE))
    assert not trainer.gap.too_long(1.0, 0.0)
    assert not trainer.gap.failures
    assert trainer.first_gap_s(100) == LEAST_S + 1


def test_a_stream_that_always_breaks_is_a_gap_though_some_chunks_were_averaged() -> None:
    trainer = Trainer()
    for _ in range(70):
        trainer.gap.ended(attempt(Outcome.BROKEN, moved=True))
        trainer.train(1)
    assert trainer.gap.too_long(1.0, 0.5)


def test_a_slow_link_has_three_times_what_its_exchanges_take() -> None:
    trainer = Trainer()
    trainer.gap.ended(attempt(Outcome.COMPLETE, seconds=100))
    assert trainer.first_gap_s(1000) == 301


def test_a_first_exchange_that_gets_on_has_time_but_not_for_ever() -> None:
    assert Trainer().first_gap_s(300, averaged_per_s=0.005) == float("inf")
    assert Trainer().first_gap_s(1000, averaged_per_s=0.0001) == LONGEST_FIRST_S + 1


def test_rare_exchanges_are_no_gap_before_a_few_were_due() -> None:
    assert Trainer().first_gap_s(1000, exchanges_per_step=0.001) == 300


@pytest.mark.parametrize("step_s", [5, 25])
def test_slow_steps_have_their_exchanges_too(step_s: float) -> None:
    assert LEAST_S < Trainer(step_s).first_gap_s(300) <= LEAST_S + step_s


def test_a_node_without_others_has_no_gap_and_a_whole_minute_once_they_come_back() -> None:
    trainer = Trainer()
    trainer.train(50)
    trainer.train(500, beside_others=False)
    assert trainer.first_gap_s(100) == LEAST_S + 1


def test_a_long_pause_between_two_steps_is_no_time_of_training() -> None:
    trainer = Trainer()
    trainer.gap.update(500.0, 1, beside_others=True)
    trainer.gap.update(501.0, 100, beside_others=True)
    assert not trainer.gap.too_long(1.0, 0.0)


def test_a_script_that_begins_again_goes_on_counting() -> None:
    trainer = Trainer()
    trainer.train(50)
    trainer.gap.update(trainer.now, 0, beside_others=True)
    assert trainer.gap.trained_s == 50
