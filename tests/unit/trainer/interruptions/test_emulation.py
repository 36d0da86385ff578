"""Computing that is stretched: the arithmetic on a clock of the test's own, and what ends a wait early."""

from __future__ import annotations

from typing import Any

import pytest
from torch import nn

from adpsgd_node.errors import PoisonedError
from adpsgd_node.model_buffer import Command
from adpsgd_node.trainer.interruptions import emulation as emulation_module
from adpsgd_node.trainer.interruptions.emulation import POLL_INTERVAL_S, Emulation, device_waiter
from adpsgd_node.wire.trainer import Failed
from support.joined_script import Start, Training, fake_daemons

start = pytest.fixture(fake_daemons)


class Clock:
    """A clock that only sleeping, and the test, move."""

    def __init__(self) -> None:
        self.now = 100.0
        self.sleeps: list[float] = []

    def perf_counter(self) -> float:
        return self.now

    def sleep(self, seconds: float) -> None:
        assert seconds > 0
        self.sleeps.append(seconds)
        self.now += seconds


def computed(clock: Clock, slowed: Emulation, seconds: float) -> float:
    """Simulate a step that computes for this time; return how long it took with the emulation."""
    slowed.start_computing()
    began = clock.now
    clock.now += seconds
    slowed.wait_out_step()
    return clock.now - began


def handicap(clock: Clock, factor: float, least_s: float = 0.0, **hooks: Any) -> Emulation:
    hooks.setdefault("told_to_stop", lambda: False)
    return Emulation(factor, least_s, clock=clock.perf_counter, sleep=clock.sleep, **hooks)


@pytest.mark.parametrize(
    ("factor", "least_s", "becomes"), [(5.0, 0.0, [0.1, 1.5]), (1.0, 0.05, [0.05, 0.3]), (10.0, 0.05, [0.5, 3.0])]
)
def test_computing_takes_the_longer_of_measured_and_least_times_the_factor(factor, least_s, becomes) -> None:
    slowed = handicap(clock := Clock(), factor, least_s)
    assert [computed(clock, slowed, took) for took in (0.02, 0.3)] == pytest.approx(becomes)
    assert max(clock.sleeps) <= POLL_INTERVAL_S <= 0.2


def test_neither_the_warm_up_of_the_first_step_nor_a_wait_is_stretched() -> None:
    slowed = handicap(clock := Clock(), 4.0, 0.05)
    slowed.exclude(1.0)  # before the first step there is nothing to excuse
    clock.now += 30.0
    slowed.wait_out_step()
    assert sum(clock.sleeps) == pytest.approx(0.2)
    slowed.start_computing()
    clock.now += 60.1
    slowed.exclude(60.0)
    slowed.wait_out_step()
    assert sum(clock.sleeps) == pytest.approx(0.2 + 0.3)


def test_the_time_of_the_device_is_stretched_too() -> None:
    slowed = handicap(clock := Clock(), 2.0, wait_for_device=lambda: clock.sleep(0.2))
    assert computed(clock, slowed, 0.1) == pytest.approx(0.6)
    for done_at_once in (nn.Linear(2, 2), nn.ReLU()):
        device_waiter(done_at_once)()


def test_without_a_handicap_nothing_waits_and_the_device_runs_on() -> None:
    free = handicap(clock := Clock(), 1.0, wait_for_device=lambda: pytest.fail("it waits for the device"))
    assert computed(clock, free, 0.3) == pytest.approx(0.3)
    assert clock.sleeps == []


def test_a_joined_script_takes_the_handicap_that_its_daemon_names(start: Start, monkeypatch) -> None:
    monkeypatch.setattr(emulation_module, "time", clock := Clock())
    daemon, run = start(slow_factor=3.0, emulate_step_s=0.5), Training()
    node = run.join()
    run.train(2)
    assert sum(clock.sleeps) == pytest.approx(2 * 1.5)
    daemon.model_buffer.header.command = Command.STOP
    run.train()
    assert sum(clock.sleeps) == pytest.approx(2 * 1.5)
    node.detach()


def test_a_joined_script_hears_in_the_middle_of_a_step_why_its_daemon_ends(start: Start, monkeypatch) -> None:
    class FailingClock(Clock):
        def sleep(self, seconds: float) -> None:
            super().sleep(seconds)
            if len(self.sleeps) == 3:
                daemon.send(Failed("PoisonedError", "the run is lost"))

    monkeypatch.setattr(emulation_module, "time", clock := FailingClock())
    daemon, run = start(emulate_step_s=3600.0), Training()
    run.join()
    with pytest.raises(PoisonedError, match="the run is lost"):
        run.train()
    assert len(clock.sleeps) == 3
