"""Run the tests in three groups that share the processors: `python tests/support/run_suite.py SELECTION`.

Tests that start many nodes run one at a time. Those that start a few mostly wait, so there are four at a time.
Meanwhile those that start none have what is left of the processors, and so a longer time limit; what they print comes
last, and then how many tests there were. At the end, tests that ran out of time run again, alone.

Run it in the project's folder. The exit code is 0 if all tests have passed, and 130 after SIGINT or SIGTERM.
"""

from __future__ import annotations

import argparse
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

MARKS = {"quick": "not slow and not campaign", "slow": "slow and not campaign", "all": "not campaign"}
"""The tests of each selection but `campaign`."""

WITH_MANY_NODES = ["tests/chaos"]
WITH_FEW_NODES = ["tests/integration", "tests/released"]
IN_MEMORY = "tests/chaos/test_twin.py"
"""Starts no nodes, unlike the rest of its folder."""
NO_TESTS = ["tests/__pycache__", "tests/conftest.py", "tests/support", "tests/oracle"]

RESULTS = Path("build/tests")
PYTEST = [sys.executable, "-m", "pytest"]
ALL_PROCESSORS = ["-n", "auto", "--maxprocesses=8"]
GROUPS = ("many", "few", "without")
INTERRUPTED = 130


def run_groups(marks: str) -> int:
    """Run the tests with these marks, and return the exit code."""
    shutil.rmtree(RESULTS, ignore_errors=True)
    RESULTS.mkdir(parents=True)
    codes = _run_side_by_side(marks)
    if codes is None:
        return INTERRUPTED
    _run_helper("outcome_count", [RESULTS / f"{group}.xml" for group in GROUPS])
    if not any(codes):
        return 0
    if set(codes) <= {0, 1}:  # tests have failed, but pytest has not
        return _run_helper("second_run", [RESULTS / group for group in GROUPS])
    return 1


def run_campaign() -> int:
    """Run the tests of the campaign, first those with many nodes; none gets a second run. Return the exit code."""
    many = subprocess.call([*PYTEST, "-m", "campaign", *WITH_MANY_NODES])
    return subprocess.call([*PYTEST, "-m", "campaign", *ALL_PROCESSORS, *_without_nodes(), *WITH_FEW_NODES]) or many


def _run_side_by_side(marks: str) -> list[int] | None:
    """Run the groups with nodes one after the other, and the third beside them. Return their exit codes.

    After a signal, the group with nodes that runs is waited for, as it must end its nodes; then None is returned.
    """
    log, signals = RESULTS / "without.log", []
    command = ["nice", "-n", "19", *_pytest("without", marks), *ALL_PROCESSORS, "--timeout=600", *_without_nodes()]
    with (
        log.open("wb") as output,
        subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=output, stderr=subprocess.STDOUT) as without,
    ):

        def stop(number: int, _: object) -> None:
            signals.append(number)
            without.terminate()

        earlier = {number: signal.signal(number, stop) for number in (signal.SIGINT, signal.SIGTERM)}
        with_nodes = (
            [*_pytest("many", marks), f"--ignore={IN_MEMORY}", *WITH_MANY_NODES],
            [*_pytest("few", marks), "-n", "4", "--dist", "worksteal", *WITH_FEW_NODES],
        )
        codes = [subprocess.call(group) for group in with_nodes if not signals]
    for number, handler in earlier.items():
        signal.signal(number, handler)
    if signals:
        return None
    sys.stdout.buffer.write(log.read_bytes())
    sys.stdout.flush()
    return [*codes, without.returncode]


def _pytest(group: str, marks: str) -> list[str]:
    """Return the command for a group, with results and cache of its own, but without its tests."""
    results = [f"--junitxml={RESULTS / group}.xml", "-o", f"cache_dir={RESULTS / group}"]
    return [*PYTEST, "--durations=20", "--durations-min=10", *results, "-m", marks]


def _without_nodes() -> list[str]:
    """Return all tests that no other group has, so that a new folder cannot be forgotten."""
    others = {*WITH_MANY_NODES, *WITH_FEW_NODES, *NO_TESTS}
    return [*sorted({str(path) for path in Path("tests").glob("[!.]*")} - others), IN_MEMORY]


def _run_helper(module: str, paths: list[Path]) -> int:
    """Run a module of `support`, and return its exit code."""
    return subprocess.call(
        [sys.executable, "-m", f"support.{module}", *paths], env=os.environ | {"PYTHONPATH": "tests"}
    )


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("selection", choices=[*MARKS, "campaign"])
    selection = parser.parse_args().selection
    sys.exit(run_campaign() if selection == "campaign" else run_groups(MARKS[selection]))
