"""Run many trials on real nodes from the command line, side by side, and go on where an earlier call has stopped."""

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
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from pathlib import Path
from typing import Any, NoReturn

from support.node_process import Nodes, node_group

ROOT = Path(__file__).parents[2]
LEAN = ROOT / "tests/support/lean"

Result = dict[str, Any]
"""What a trial has found. Its entry `wrong` lists the faults."""


def add_options(parser: argparse.ArgumentParser, *, seeds: int) -> None:
    parser.add_argument("--seeds", type=int, default=seeds, help="number of trials")
    parser.add_argument("--first", type=int, default=0, help="seed of the first one")
    parser.add_argument("--only", type=int, nargs="+", help="these seeds instead, also if they have a result")
    parser.add_argument("--at-once", type=int, default=6, help="trials side by side; they mostly wait")
    parser.add_argument("--folder", type=Path, help="for the results, and the files of failed trials")
    parser.add_argument("--again", action="store_true", help="also run the trials that have failed")
    parser.add_argument("--keep", action="store_true", help="keep the files of all trials")


def launch(main: Callable[[], Coroutine[Any, Any, int]]) -> NoReturn:
    """Run a campaign, and exit with its code. SIGTERM ends the nodes, as Ctrl-C does."""
    os.environ.setdefault("OMP_NUM_THREADS", "1")
    os.environ["PYTHONPATH"] = os.pathsep.join([str(LEAN), os.environ.get("PYTHONPATH", "")])
    # With PYTHONDONTWRITEBYTECODE, each script would compile the modules that the fork server does not import.
    compileall.compile_dir(ROOT / "adpsgd_node", quiet=1)

    async def run() -> int:
        signal.signal(signal.SIGTERM, signal.getsignal(signal.SIGINT))
        return await main()

    signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job of a shell script ignores it
    sys.exit(asyncio.run(run()))


class Campaign:
    """The trials of one harness, whose results are lines of `results.jsonl` in a folder."""

    def __init__(self, harness: str, options: argparse.Namespace, settings: object = None) -> None:
        """harness: its folder in `tests`. settings: what else the results depend on, besides the source files."""
        self.seeds = options.only or range(options.first, options.first + options.seeds)
        self.folder = (options.folder or _default_folder(harness, settings)).resolve()
        self.folder.mkdir(parents=True, exist_ok=True)
        self._options, self._file = options, self.folder / "results.jsonl"
        self._file.touch()
        self.results = {result["trial"]: result for result in map(json.loads, self._file.read_text().splitlines())}
        self.repeated = 0
        """The trials that have had a result, and have run again."""

    def missing(self, names: Sequence[str]) -> list[str]:
        """Return the trials that are to run, and say how many these are."""
        options, results = self._options, self.results
        chosen = [
            name for name in names if options.only or name not in results or (options.again and results[name]["wrong"])
        ]
        self.repeated = sum(name in results for name in chosen)
        print(f"{len(chosen)} of {len(names)} trials are to run; the results are in {self._file}", flush=True)
        return chosen

    async def run(self, names: Sequence[str], trial: Callable[[str, Nodes], Awaitable[Result]]) -> None:
        """Run trials, each with its own nodes in a new folder. That folder stays if the trial fails."""
        turns = asyncio.Semaphore(self._options.at_once)

        async def run_one(name: str) -> None:
            async with turns:
                folder, began = self.folder / name.partition(",")[0].replace(" ", "-"), time.monotonic()
                shutil.rmtree(folder, ignore_errors=True)
                folder.mkdir()
                async with node_group(folder) as nodes:
                    result = await trial(name, nodes)
            self.results[name] = {"trial": name, "seconds": round(time.monotonic() - began, 1), **result}
            with self._file.open("a") as file:
                print(json.dumps(self.results[name]), file=file)
            if not (result["wrong"] or self._options.keep):
                shutil.rmtree(folder)

        await asyncio.gather(*map(run_one, names))


def _default_folder(harness: str, settings: object) -> Path:
    """Return a folder that has results only of the same settings and the same code."""
    digest = hashlib.sha256(repr(settings).encode())
    sources = ("adpsgd_node", "cli", f"tests/{harness}", "tests/support")
    for path in sorted(path for name in sources for path in (ROOT / name).rglob("*.py")):
        digest.update(path.read_bytes())
    return ROOT / "build" / f"{harness}-{digest.hexdigest()[:12]}"
