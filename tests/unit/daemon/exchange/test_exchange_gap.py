"""When a node that trains has exchanged nothing for too long: neither a slow link nor rare exchanges are a gap."""

import pytest

from adpsgd_node.core.exchange.frame import Outcome, Role
from adpsgd_node.daemon.exchange.exchange_report import ExchangeReport
from adpsgd_node.daemon.exchange.exchange_statistics import LEAST_S, LONGEST_FIRST_S, ExchangeGap
from adpsgd_node.ids import NodeId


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
