"""Tests of how much processor time exchanges may take."""

import math

import pytest

from adpsgd_node.core.exchange.processor_share import LONGEST_WAIT_S, ProcessorShare, Usage

ALLOWED = 0.03
POLL_S = 0.5


class Machine:
    """A trainer that keeps one processor busy, beside a daemon that uses all it may of the same one."""

    def __init__(self, share: ProcessorShare, *, wish: float, shared: bool) -> None:
        self.share = share
        self.wish = wish
        self.shared = shared
        self.now = self.daemon_s = self.trainer_s = self.waited_s = 0.0
        share.update(self.usage, self.now)

    @property
    def usage(self) -> Usage:
        return Usage(self.daemon_s, self.trainer_s, self.waited_s)

    def run(self, looks: int) -> float:
        """Let time pass; returns how many processors the daemon kept busy."""
        began_s = self.daemon_s
        for _ in range(looks):
            used_s = POLL_S * min(self.wish, self.share.processors)
            self.now += POLL_S
            self.daemon_s += used_s
            self.trainer_s += POLL_S - (used_s if self.shared else 0.0)
            self.waited_s += used_s if self.shared else 0.0
            self.share.update(self.usage, self.now)
        return (self.daemon_s - began_s) / (looks * POLL_S)


def test_takes_what_it_can_use_while_the_trainer_finds_processors() -> None:
    machine = Machine(ProcessorShare(ALLOWED), wish=0.8, shared=False)
    assert machine.run(20) == pytest.approx(0.8)


def test_takes_the_allowed_part_of_a_processor_that_the_trainer_wants() -> None:
    machine = Machine(ProcessorShare(ALLOWED), wish=0.8, shared=True)
    machine.run(2)
    assert 0.5 * ALLOWED <= machine.run(40) <= 1.1 * ALLOWED


def test_takes_more_again_once_the_trainer_does_not_wait() -> None:
    machine = Machine(ProcessorShare(ALLOWED), wish=0.8, shared=True)
    machine.run(10)
    machine.shared = False
    machine.run(20)
    assert math.isinf(machine.share.processors)


def test_keeps_its_part_when_others_are_in_the_way() -> None:
    share = ProcessorShare(ALLOWED)
    share.update(Usage(0.0, 0.0, 0.0), 0.0)
    for second in range(1, 50):  # a third process takes half of the trainer's time, whatever the daemon does
        share.update(Usage(0.0, 0.5 * second, 0.5 * second), second)
    assert share.processors == pytest.approx(ALLOWED)


@pytest.mark.parametrize(("besides", "left"), [(0.01, 0.02), (0.2, 0.015)])
def test_what_the_daemon_needs_besides_comes_out_of_the_same_part(besides: float, left: float) -> None:
    share = ProcessorShare(ALLOWED)
    for second in range(50):
        share.update(Usage(0.0, second, second, besides * second), second)
    assert share.processors == pytest.approx(left)


def limited() -> ProcessorShare:
    share = ProcessorShare(ALLOWED)
    share.update(Usage(0.0, 0.0, 0.0), 0.0)
    share.update(Usage(1.0, 1.0, 1.0), 1.0)
    assert share.processors == pytest.approx(ALLOWED)
    assert share.wait_s(1.0, 1.0) == 0.0
    return share


def test_work_waits_until_what_was_used_has_been_earned() -> None:
    share = limited()
    assert share.wait_s(1.003, 1.0) == pytest.approx(0.1)
    assert share.wait_s(1.003, 1.06) == pytest.approx(0.04)
    assert share.wait_s(1.003, 1.11) == 0.0


def test_what_work_uses_while_other_work_waits_is_counted_too() -> None:
    share = limited()
    used_s = now = 1.0
    for _ in range(100):  # each chunk takes 1 ms before its turn is over, and 1 ms after that
        used_s += 0.001
        now += share.wait_s(used_s, now)
        used_s += 0.001
    assert now > 1.0 + 0.9 * 100 * 0.002 / ALLOWED


def test_a_long_pause_does_not_forgive_what_was_used_in_it() -> None:
    share = limited()
    assert share.wait_s(1.0 + 10 * 2 * ALLOWED, 11.0) == pytest.approx(LONGEST_WAIT_S)


def test_no_work_waits_for_ever() -> None:
    share = limited()
    assert share.wait_s(61.0, 1.0) == pytest.approx(LONGEST_WAIT_S)  # a minute of something else
    assert share.wait_s(61.0, 1.0 + LONGEST_WAIT_S + 0.001) == 0.0


def test_another_trainer_begins_without_a_limit() -> None:
    share = limited()
    share.forget()
    assert share.wait_s(100.0, 2.0) == 0.0
    share.update(Usage(100.0, 0.0, 0.0), 2.0)  # counts from here
    assert math.isinf(share.processors)


def using(share: ProcessorShare, part: float, seconds: int, begin: int = 0, *, waited: float = 0.5) -> None:
    """Have exchanges use a part of a processor beside a trainer that keeps one busy, and waits for so much of one."""
    for second in range(begin, begin + seconds + 1):
        share.update(Usage(part * second, second, waited * second), second)


def test_what_exchanges_take_beyond_the_allowed_part_is_told_until_it_is_over() -> None:
    share = ProcessorShare(ALLOWED)
    using(share, 0.08, 300)
    assert share.excess == pytest.approx(0.08, rel=0.05)
    share.forget()
    assert share.excess == 0.0


@pytest.mark.parametrize(("part", "waited"), [(ALLOWED, 0.5), (0.5, 0.01)], ids=["allowed", "nobody waits"])
def test_exchanges_take_too_much_only_while_the_trainer_waits_for_them(part: float, waited: float) -> None:
    share = ProcessorShare(ALLOWED)
    using(share, part, 300, waited=waited)
    assert share.excess == 0.0
