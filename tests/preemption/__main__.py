"""Stop, kill, rename, add and remove the machines of runs: `python -m preemption`, with `tests` on PYTHONPATH.

Prints each seed that fails at once, with its events, and keeps its files. Each result is appended to `results.jsonl` in
`--folder`, so the same command goes on where it has stopped. By default, that folder changes with the source files.
"""

from __future__ import annotations

import argparse
import asyncio
import compileall
import hashlib
import json
import os
import shutil
import signal
import sys
import time
from pathlib import Path

from preemption.judge import judge, report
from preemption.plan import draw_plan
from preemption.trial import Trial
from support.node_process import node_group

ROOT = Path(__file__).parents[2]
LEAN = ROOT / "tests/support/lean"
SOURCES = ("adpsgd_node", "cli", "tests/preemption", "tests/support")
"""The folders whose code decides a result."""


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=100, help="number of seeds")
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--only", type=int, nargs="+", help="run these seeds, also if they have a result")
    parser.add_argument("--at-once", type=int, default=6, help="seeds side by side; they mostly wait")
    parser.add_argument("--folder", type=Path, help="for the results, and the files of failed seeds")
    parser.add_argument("--again", action="store_true", help="also run the seeds that have failed")
    parser.add_argument("--keep", action="store_true", help="keep the files of all seeds")
    return parser.parse_args()


def default_folder() -> Path:
    """Return a folder that has results only of the same code."""
    digest = hashlib.sha256()
    for path in sorted(path for name in SOURCES for path in (ROOT / name).rglob("*.py")):
        digest.update(path.read_bytes())
    return ROOT / "build" / f"preemption-{digest.hexdigest()[:12]}"


def empty(folder: Path) -> None:
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir()


async def try_seed(seed: int, folder: Path, *, keep: bool) -> dict[str, object]:
    """Run one seed, print it if it fails, and return its result."""
    plan, began = draw_plan(seed), time.monotonic()
    empty(folder)
    async with node_group(folder) as nodes:
        outcome = await Trial(plan, nodes).run()
        wrong = judge(outcome)
    (folder / "report.txt").write_text(text := report(plan, outcome, wrong))
    if wrong:
        print(f"{text}\n  the logs are in {folder}", flush=True)
    elif not keep:
        shutil.rmtree(folder)
    return {"seed": seed, "wrong": wrong, "events": outcome.events, "seconds": round(time.monotonic() - began, 1)}


async def main() -> int:
    given = parse()
    signal.signal(signal.SIGTERM, signal.getsignal(signal.SIGINT))  # ends the nodes, as Ctrl-C does
    os.environ.setdefault("OMP_NUM_THREADS", "1")
    os.environ["PYTHONPATH"] = os.pathsep.join([str(LEAN), os.environ.get("PYTHONPATH", "")])
    # With PYTHONDONTWRITEBYTECODE, each script would compile the modules that the fork server does not import.
    compileall.compile_dir(ROOT / "adpsgd_node", quiet=1)
    root = (given.folder or default_folder()).resolve()
    root.mkdir(parents=True, exist_ok=True)
    (path := root / "results.jsonl").touch()
    results = {result["seed"]: result for result in map(json.loads, path.read_text().splitlines())}
    seeds, turns = given.only or range(given.first, given.first + given.seeds), asyncio.Semaphore(given.at_once)

    async def run(seed: int) -> None:
        async with turns:
            results[seed] = await try_seed(seed, root / f"seed-{seed}", keep=given.keep)
        with path.open("a") as file:
            print(json.dumps(results[seed]), file=file)

    missing = given.only or [seed for seed in seeds if seed not in results or (given.again and results[seed]["wrong"])]
    repeated = sum(seed in results for seed in missing)
    print(f"{len(missing)} of {len(seeds)} seeds are to run; the results are in {path}", flush=True)
    await asyncio.gather(*map(run, missing))
    failed = [seed for seed in seeds if results[seed]["wrong"]]
    events = sum(results[seed]["events"] for seed in seeds)
    summary = f"{len(seeds) - len(failed)} of {len(seeds)} seeds pass, with {events} events"
    print(summary + f"; {repeated} have run again" * bool(repeated) + f"; these fail: {failed}" * bool(failed))
    return int(bool(failed))


# A background job of a shell script begins with SIGINT ignored, and `main` would then ignore SIGTERM, too.
signal.signal(signal.SIGINT, signal.default_int_handler)
sys.exit(asyncio.run(main()))
