"""How much processor time exchanges may take, and which chunks are averaged however busy the processors are."""

from __future__ import annotations

import math

import pytest

from adpsgd_node.core.exchange.processor_share import (
    KEPT_STEPS,
    LEAST_BETWEEN_S,
    LONGEST_WAIT_S,
    STEPS_BETWEEN,
    DueChunks,
    ProcessorShare,
    Usage,
)

ALLOWED = 0.03
POLL_S = 0.5
SLOW_S = 10.0
"""Time of a step that leaves room for all that is due."""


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


def test_takes_the_allowed_part_of_a_processor_while_the_trainer_wants_it() -> None:
    machine = Machine(ProcessorShare(ALLOWED), wish=0.8, shared=True)
    machine.run(2)
    assert 0.5 * ALLOWED <= machine.run(40) <= 1.1 * ALLOWED
    machine.shared = False
    machine.run(20)
    assert math.isinf(machine.share.processors)


@pytest.mark.parametrize(("busy", "besides", "left"), [(0.5, 0.0, ALLOWED), (1.0, 0.01, 0.02), (1.0, 0.2, 0.015)])
def test_keeps_its_part_when_others_are_in_the_way_less_what_the_daemon_needs_besides(
    busy: float, besides: float, left: float
) -> None:
    share = ProcessorShare(ALLOWED)
    for second in range(50):  # a third process takes half of the trainer's time, whatever the daemon does
        share.update(Usage(0.0, busy * second, busy * second, besides * second), second)
    assert share.processors == pytest.approx(left)


@pytest.mark.parametrize(("hooks", "waited", "left"), [(0.01, 0.5, 0.02), (0.5, 0.5, 0.015), (0.5, 0.0, math.inf)])
def test_the_trainers_hooks_are_paid_from_the_same_part_while_the_trainer_waits(
    hooks: float, waited: float, left: float
) -> None:
    share = ProcessorShare(ALLOWED)
    for second in range(50):
        share.update(Usage(0.0, second, waited * second, hooks_s=hooks * second), second)
    assert share.processors == pytest.approx(left)


@pytest.mark.parametrize("step_polls", [1, 8])
@pytest.mark.parametrize(("cost", "lost"), [(0.005, 0.005), (0.1, ALLOWED), (0.5, ALLOWED), (10.0, 5 * ALLOWED)])
def test_the_waits_of_a_device_limit_exchanges_though_no_thread_waits(
    cost: float, lost: float, step_polls: int
) -> None:
    """cost: seconds that the device waits for each second of exchanges; a step reports them at its end."""
    share, used_s, reported_s, used = ProcessorShare(ALLOWED), 0.0, 0.0, []
    for poll in range(1200):
        used.append(min(1.0, share.processors))
        used_s += used[-1] * POLL_S
        reported_s = reported_s if poll % step_polls else cost * used_s
        share.update(Usage(used_s, 0.0, 0.0, device_s=reported_s), poll * POLL_S)
    assert cost * sum(used[-200:]) / 200 == pytest.approx(lost, rel=0.1)
    assert bool(share.excess) == (lost > ALLOWED)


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


@pytest.mark.parametrize(("part", "waited", "excess"), [(0.08, 0.5, 0.08), (ALLOWED, 0.5, 0.0), (0.5, 0.01, 0.0)])
def test_exchanges_take_too_much_only_beyond_the_allowed_part_and_while_the_trainer_waits(
    part: float, waited: float, excess: float
) -> None:
    share = ProcessorShare(ALLOWED)
    for second in range(301):
        share.update(Usage(part * second, second, waited * second), second)
    assert share.excess == pytest.approx(excess, rel=0.05, abs=0.0)
    share.forget()
    assert share.excess == 0.0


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


@pytest.mark.parametrize("shared", [True, False])
def test_the_trainer_loses_the_time_of_exchanges_only_on_a_shared_processor(shared: bool) -> None:
    machine = Machine(ProcessorShare(ALLOWED), wish=0.01, shared=shared)
    machine.run(20)
    assert machine.share.lost_s == pytest.approx(machine.daemon_s if shared else 0.0)


@pytest.mark.parametrize(("besides", "lost"), [(0.01, 0.05), (0.05, 0.08), (0.5, 0.1)])
def test_the_daemons_other_work_counts_beyond_an_idle_one_and_at_most_as_much_again(besides: float, lost: float):
    share = ProcessorShare(ALLOWED)
    share.update(Usage(0.0, 0.0, 0.0), 0.0)
    share.update(Usage(exchanges_s=0.05, trainer_s=0.4, waited_s=0.05 + besides, besides_s=besides), 1.0)
    assert share.lost_s == pytest.approx(lost)
