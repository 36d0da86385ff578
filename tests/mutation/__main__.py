"""Seed one-line faults into the product of HEAD, and see which of them the tests of CI find.

For each fault, only the tests that reach its line run, up to the first failure and for two minutes at most. With
`--before COMMIT`, the tests of that commit get the same faults, and the exit code is 1 if they find one that the tests
of HEAD miss. Results are kept in `--folder`, so the same command goes on where it has stopped.
"""

from __future__ import annotations

import argparse
import contextlib
import dataclasses
import json
import os
import shutil
import signal
import subprocess
import sys
from collections import Counter
from pathlib import Path

from mutation.fault import Fault, build_in, draw

ROOT = Path(__file__).parents[2]
LIMIT_S = 120
IN_CI = "not slow and not campaign"
WITH_NODES = ("tests/integration", "tests/released", "tests/chaos")
"""Their tests take longest, so they run last."""
TESTS_FAILED = 1
"""The exit code of pytest if a test has failed."""


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--faults", type=int, default=60, help="number of faults")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--before", metavar="COMMIT", help="compare with the tests of this commit")
    parser.add_argument("--folder", type=Path, default=ROOT / "build/mutation")
    parser.add_argument("--only", default="tests", help="use the tests in this folder alone")
    return parser.parse_args()


def git(*words: str | Path, cwd: Path = ROOT) -> str:
    return subprocess.run(["git", *words], cwd=cwd, check=True, capture_output=True, text=True).stdout.strip()


def clone(folder: Path, tests_of: str) -> None:
    """Make a clone of HEAD, with its compiled code, and with the tests of a commit."""
    shutil.rmtree(folder, ignore_errors=True)
    git("clone", "--quiet", "--shared", ROOT, folder)
    git("restore", f"--source={tests_of}", "tests", cwd=folder)
    for compiled in ROOT.glob("adpsgd_node/kernels/*.so"):
        shutil.copy(compiled, folder / "adpsgd_node/kernels")
    (folder / "adpsgd_cli").symlink_to("cli")  # the name under which that folder is installed


def run_pytest(copy: Path, arguments: list[str], limit_s: float | None, **variables: str) -> int | None:
    """Run pytest on the copy's product, and return its exit code; None if it ran out of time."""
    command = [sys.executable, "-m", "pytest", "-q", "-m", IN_CI, *arguments]
    environment = os.environ | {"PYTHONPATH": str(copy)} | variables
    with (
        (copy.parent / "pytest.log").open("ab") as log,
        subprocess.Popen(command, cwd=copy, env=environment, stdout=log, stderr=log) as process,
    ):
        with contextlib.suppress(subprocess.TimeoutExpired):
            return process.wait(limit_s)
        process.send_signal(signal.SIGINT)  # lets the running test end its nodes
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(LIMIT_S)
        process.kill()
        return None


def covering_tests(copy: Path, only: str) -> dict[str, list[str]]:
    """Run the tests without a fault, and return for each fault's number those that reach its line and pass."""
    (hits := copy.parent / "hits").write_text("")
    if run_pytest(copy, ["-n", "3", "--dist", "worksteal", only], None, FAULT_HITS=str(hits)) not in (0, TESTS_FAILED):
        sys.exit(f"the tests cannot run: see {copy.parent / 'pytest.log'}")
    last_failed = copy / ".pytest_cache/v/cache/lastfailed"
    failed = json.loads(last_failed.read_text()) if last_failed.exists() else {}
    if failed:
        print(f"{len(failed)} tests fail without a fault, and are left out:", *failed, sep="\n  ")
    tests: dict[str, list[str]] = {}
    for number, _, test in sorted({line.partition(" ") for line in hits.read_text().splitlines()}):
        if test and test not in failed:
            tests.setdefault(number, []).append(test)
    return tests


def outcomes_of(commit: str, faults: list[Fault], given: argparse.Namespace) -> list[str]:
    """Return for each fault what the tests of a commit make of it."""
    folder = given.folder / git("rev-parse", "--short", f"{commit}:tests")
    copy, cover, results = folder / "copy", folder / "cover.json", folder / "outcomes.json"
    folder.mkdir(exist_ok=True)
    clone(copy, commit)
    build_in(copy, faults)
    if not cover.exists():
        cover.write_text(json.dumps(covering_tests(copy, given.only)))
    tests, outcomes = json.loads(cover.read_text()), json.loads(results.read_text()) if results.exists() else []
    for number in range(len(outcomes), len(faults)):
        outcome = "not covered"
        if covering := sorted(tests.get(str(number), []), key=lambda test: test.startswith(WITH_NODES)):
            (listed := folder / "tests.txt").write_text("\n".join(covering))
            code = run_pytest(copy, ["-x", f"@{listed}"], LIMIT_S, FAULT_ON=str(number))
            outcome = {None: "out of time", 0: "missed", TESTS_FAILED: "found"}.get(code, f"pytest exited with {code}")
        outcomes.append(outcome)
        results.write_text(json.dumps(outcomes))
        print(f"{commit}: {outcome}: {faults[number]}", flush=True)
    print(f"{commit}:", ", ".join(f"{count} {outcome}" for outcome, count in Counter(outcomes).most_common()))
    return outcomes


def main() -> int:
    given = parse()
    given.folder = given.folder.resolve()
    given.folder.mkdir(parents=True, exist_ok=True)
    if not (drawn := given.folder / "faults.json").exists():
        drawn.write_text(json.dumps([dataclasses.asdict(one) for one in draw(ROOT, given.faults, given.seed)]))
    faults = [Fault(**one) for one in json.loads(drawn.read_text())]
    after = outcomes_of("HEAD", faults, given)
    before = outcomes_of(given.before, faults, given) if given.before else after
    lost = [fault for fault, old, new in zip(faults, before, after, strict=True) if old == "found" != new]
    for fault in lost:
        print(f"only the tests of {given.before} find {fault}")
    return int(bool(lost))


if __name__ == "__main__":
    sys.exit(main())
