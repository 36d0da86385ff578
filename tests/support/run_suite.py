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

MARKS = {
    "quick": "not extended and not slow and not campaign",
    "extended": "extended and not slow and not campaign",
    "slow": "slow and not campaign",
    "all": "not campaign",
}
"""The tests of each selection but `campaign`. The first three have no test in common, and are `all` together."""

WITH_MANY_NODES = ["tests/chaos"]
WITH_FEW_NODES = ["tests/integration", "tests/released"]
IN_MEMORY = "tests/chaos/test_twin.py"
"""Starts no nodes, unlike the rest of its folder."""
NO_TESTS = ["tests/__pycache__", "tests/conftest.py", "tests/support", "tests/oracle"]

RESULTS = Path("build/tests")
"""Has a folder for each selection."""
PYTEST = [sys.executable, "-m", "pytest"]
ALL_PROCESSORS = ["-n", "auto", "--maxprocesses=8", "--dist", "worksteal"]
GROUPS = ("many", "few", "without")
INTERRUPTED = 130


def run_groups(selection: str) -> int:
    """Run the tests of a selection, and return the exit code."""
    results = RESULTS / selection
    shutil.rmtree(results, ignore_errors=True)
    results.mkdir(parents=True)
    codes = _run_side_by_side(selection)
    if codes is None:
        return INTERRUPTED
    _run_helper("outcome_count", [results / f"{group}.xml" for group in GROUPS])
    if not any(codes):
        return 0
    if set(codes) <= {0, 1}:  # tests have failed, but pytest has not
        return _run_helper("second_run", [results / group for group in GROUPS])
    return 1


def run_campaign() -> int:
    """Run the tests of the campaign, first those with many nodes; none gets a second run. Return the exit code."""
    many = subprocess.call([*PYTEST, "-m", "campaign", *WITH_MANY_NODES])
    return subprocess.call([*PYTEST, "-m", "campaign", *ALL_PROCESSORS, *_without_nodes(), *WITH_FEW_NODES]) or many


def _run_side_by_side(selection: str) -> list[int] | None:
    """Run the groups with nodes one after the other, and the third beside them. Return their exit codes.

    After a signal, the group with nodes that runs is waited for, as it must end its nodes; then None is returned.
    """
    log, signals = RESULTS / selection / "without.log", []
    command = ["nice", "-n", "19", *_pytest("without", selection), *ALL_PROCESSORS, "--timeout=600", *_without_nodes()]
    with (
        log.open("wb") as output,
        subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=output, stderr=subprocess.STDOUT) as without,
    ):

        def stop(number: int, _: object) -> None:
            signals.append(number)
            without.terminate()

        earlier = {number: signal.signal(number, stop) for number in (signal.SIGINT, signal.SIGTERM)}
        with_nodes = (
            [*_pytest("many", selection), f"--ignore={IN_MEMORY}", *WITH_MANY_NODES],
            [*_pytest("few", selection), "-n", "4", "--dist", "worksteal", *WITH_FEW_NODES],
        )
        codes = [subprocess.call(group) for group in with_nodes if not signals]
    for number, handler in earlier.items():
        signal.signal(number, handler)
    if signals:
        return None
    sys.stdout.buffer.write(log.read_bytes())
    sys.stdout.flush()
    return [*codes, without.returncode]


def _pytest(group: str, selection: str) -> list[str]:
    """Return the command for a group, with results and cache of its own, but without its tests."""
    cache = RESULTS / selection / group
    results = [f"--junitxml={cache}.xml", "-o", f"cache_dir={cache}"]
    return [*PYTEST, "--durations=20", "--durations-min=10", *results, "-m", MARKS[selection]]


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
    sys.exit(run_campaign() if selection == "campaign" else run_groups(selection))
