"""Waits and time limits of tests count only the time in which processors were to be had, and still end."""

from __future__ import annotations

import asyncio
import signal
import time
from types import SimpleNamespace

import pytest

from support import patience
from support.patience import MOST_SLOWDOWN, Patience, patiently


@pytest.fixture
def machine(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """Return the clock and the load of a machine with two processors, for the test to set."""
    state = SimpleNamespace(now=0.0, mean=0.0, runnable=1)
    load = SimpleNamespace(read_text=lambda: f"{state.mean} 0.00 0.00 {state.runnable}/500 77")
    monkeypatch.setattr(patience, "monotonic", lambda: state.now)
    monkeypatch.setattr(patience, "Path", lambda _: load)
    monkeypatch.setattr(patience, "os", SimpleNamespace(sched_getaffinity=lambda _: {0, 1}))
    return state


@pytest.mark.parametrize(
    ("mean", "runnable", "lasts_s"), [(0.0, 1, 60), (8.0, 1, 240), (0.5, 16, 480), (999.0, 999, 60 * MOST_SLOWDOWN)]
)
def test_a_limit_lasts_longer_by_the_load(machine: SimpleNamespace, mean: float, runnable: int, lasts_s: float) -> None:
    machine.mean, machine.runnable = mean, runnable
    limit = Patience(60)
    while not limit.is_over():
        machine.now += 0.5
    assert machine.now == pytest.approx(lasts_s, abs=1)


async def test_a_wait_raises_when_it_has_had_its_time(machine: SimpleNamespace) -> None:
    async with patiently(0.001):
        await asyncio.sleep(0.02)  # the machine's clock stands still
    with pytest.raises(TimeoutError):
        async with patiently(0.001):
            machine.now += 1
            await asyncio.Event().wait()


@pytest.mark.timeout(1000)
def test_the_alarm_fails_a_test_only_when_it_has_had_its_time(machine: SimpleNamespace) -> None:
    machine.now, machine.mean = time.monotonic() + 1000, 8.0
    signal.raise_signal(signal.SIGALRM)
    with pytest.raises(pytest.fail.Exception, match="Timeout"):
        machine.now += 3000
        signal.raise_signal(signal.SIGALRM)
