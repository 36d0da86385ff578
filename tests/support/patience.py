"""Limit the waits of tests by the time in which processors were to be had.

A test's wait is there to catch a hang, and must not fail because the machine is busy. If ten processes want two
processors, each gets a fifth of one, so five seconds on the clock count as one.
"""

from __future__ import annotations

import asyncio
import os
import subprocess
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from time import monotonic

__all__ = ["Patience", "exit_code", "on_clock", "patiently"]

MOST_SLOWDOWN = 15.0
"""Even on the busiest machine, a wait ends after so many times its limit."""
CHECK_EVERY_S = 1.0


def slowdown() -> float:
    """Return how many times as long as on an idle machine a computation takes now."""
    last_minute, _, _, tasks, _ = Path("/proc/loadavg").read_text().split()
    # The mean of the last minute lags behind a peak, and the present number misses a peak that has just ended.
    runnable = max(float(last_minute), int(tasks.partition("/")[0]))
    return min(max(1.0, runnable / len(os.sched_getaffinity(0))), MOST_SLOWDOWN)


class Patience:
    """The limit of one wait, which begins now."""

    def __init__(self, limit_s: float) -> None:
        self._left_s = limit_s
        self._checked = monotonic()

    def is_over(self) -> bool:
        """Return whether the limit is reached. The time since the last check counts by the present load."""
        passed_s = monotonic() - self._checked
        if passed_s >= min(CHECK_EVERY_S, self._left_s):
            self._left_s -= passed_s / slowdown()
            self._checked += passed_s
        return self._left_s <= 0


@asynccontextmanager
async def patiently(limit_s: float) -> AsyncIterator[None]:
    """Like `asyncio.timeout`, with a limit that counts as that of `Patience`. It is not for loops in virtual time."""
    loop, patience = asyncio.get_running_loop(), Patience(limit_s)

    def check() -> None:
        nonlocal timer
        if patience.is_over():
            timeout.reschedule(loop.time())
        else:
            timer = loop.call_later(min(limit_s, CHECK_EVERY_S), check)

    async with asyncio.timeout(None) as timeout:
        timer = loop.call_soon(check)
        try:
            yield
        finally:
            timer.cancel()


def exit_code(wait: Callable[[float], int], limit_s: float) -> int:
    """Wait for a process by its method `wait`, which raises `subprocess.TimeoutExpired` at the limit."""
    patience = Patience(limit_s)
    while True:
        try:
            return wait(min(limit_s, CHECK_EVERY_S))
        except subprocess.TimeoutExpired:
            if patience.is_over():
                raise


def on_clock(limit_s: float) -> float:
    """Return the longest time that a limit can last, for a call that takes its limit only as seconds on the clock.

    If such a call hangs on an idle machine, the test's own time limit usually ends it first.
    """
    return limit_s * MOST_SLOWDOWN
