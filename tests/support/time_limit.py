"""A plugin of pytest that lets a test's time limit count only the time in which processors were to be had."""

from __future__ import annotations

import signal
from collections.abc import Generator
from types import FrameType

import pytest
from pytest_timeout import Settings

from support.patience import CHECK_EVERY_S, Patience


@pytest.hookimpl(wrapper=True)
def pytest_timeout_set_timer(settings: Settings) -> Generator[None, object, object]:
    """Put off the alarm of pytest-timeout, which comes by the clock, until the test has had its time."""
    patience = Patience(settings.timeout)
    is_set = yield
    fail = signal.getsignal(signal.SIGALRM)

    def check(number: int, frame: FrameType | None) -> None:
        __tracebackhide__ = True
        if patience.is_over():
            fail(number, frame)
        else:
            signal.setitimer(signal.ITIMER_REAL, CHECK_EVERY_S)

    if callable(fail):  # with --timeout-method=thread, there is no alarm
        signal.signal(signal.SIGALRM, check)
    return is_set
