"""Give tests that ran out of time a second run, one by one: others had the processors. A wrong value gets none.

As a plugin of pytest, this module notes in pytest's cache which tests ran out of time. Then run
`python -m support.second_run CACHE...`, with the cache folders of those runs. It names the tests that pass only now.
It exits with 1 if a test has failed in another way, if one fails again, or if so many ran out of time that the reason
must be another.
"""

from __future__ import annotations

import json
import subprocess
import sys
import traceback
from collections.abc import Generator, Sequence
from pathlib import Path

import pytest
import pytest_timeout

from adpsgd_node.errors import DeadlineError

MOST = 10
TIMEOUTS = (TimeoutError, subprocess.TimeoutExpired, DeadlineError)
"""What a wait raises at its time limit. The tests' own waits raise the first."""
FAILED, OUT_OF_TIME = "cache/lastfailed", "second_run/out_of_time"
"""Keys in pytest's cache; pytest writes the first itself."""


def is_timeout(error: BaseException) -> bool:
    """Return whether an error means only that a time limit has passed."""
    if isinstance(error, BaseExceptionGroup):
        return all(map(is_timeout, error.exceptions))
    # pytest-timeout has no error of its own: it calls `pytest.fail` from its signal handler.
    alarm = pytest_timeout.timeout_sigalrm.__code__
    alarmed = any(frame.f_code is alarm for frame, _ in traceback.walk_tb(error.__traceback__))
    return (alarmed or isinstance(error, TIMEOUTS)) and not _follows_failed_assertion(error)


def _follows_failed_assertion(error: BaseException) -> bool:
    """Return whether an error was raised while a test cleaned up after a wrong value."""
    earlier = error.__context__
    if earlier is None:
        return False
    return not is_timeout(earlier) if isinstance(earlier, AssertionError) else _follows_failed_assertion(earlier)


class TimeoutRecorder:
    """Notes the tests whose every failure, in setup, call or teardown, was a timeout."""

    def __init__(self) -> None:
        self._only_timeouts: dict[str, bool] = {}

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(
        self, call: pytest.CallInfo[None]
    ) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        """Put the kind of error into the report: with xdist, only reports reach the main process."""
        report = yield
        report.timed_out = call.excinfo is not None and is_timeout(call.excinfo.value)
        return report

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed:
            timed_out = getattr(report, "timed_out", False)  # xdist makes the report of a worker that has crashed
            self._only_timeouts[report.nodeid] = timed_out and self._only_timeouts.get(report.nodeid, True)

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        config = session.config
        if hasattr(config, "cache") and not hasattr(config, "workerinput"):
            config.cache.set(OUT_OF_TIME, [test for test, only in self._only_timeouts.items() if only])


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(TimeoutRecorder())


def _noted_tests(caches: Sequence[Path], key: str) -> list[str]:
    """Return the ids of the tests that these caches have under a key."""
    files = [cache / "v" / key for cache in caches]
    return [test for file in files if file.exists() for test in json.loads(file.read_text())]


def main(caches: Sequence[Path]) -> int:
    late = _noted_tests(caches, OUT_OF_TIME)
    if wrong := [test for test in _noted_tests(caches, FAILED) if test not in late]:
        print("tests: no second run, as these did not fail by a time limit:", *wrong, sep="\n  ")
        return 1
    if not 0 < len(late) <= MOST:
        return 1
    print(f"\ntests: run the {len(late)} that ran out of time again, without others beside them", flush=True)
    again = subprocess.run([sys.executable, "-m", "pytest", "-q", "-m", "", "-p", "no:cacheprovider", *late])
    if again.returncode == 0:
        print("tests: passed only in the second run:", *late, sep="\n  ")
    return again.returncode


if __name__ == "__main__":
    sys.exit(main([Path(name) for name in sys.argv[1:]]))
