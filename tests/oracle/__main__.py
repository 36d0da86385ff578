"""Compare generated scripts on nodes with one machine: `python -m oracle --seeds 300`, with `tests` on PYTHONPATH.

Prints each script that differs, and at the end how many agree, warn and are wrong.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import shutil
import sys
import tempfile
from collections import Counter
from pathlib import Path

from oracle.habits import FAULTS, Habits, draw
from oracle.judge import Verdict, judge
from oracle.trial import run

from support.node_process import node_group
from support.released import released_program


async def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=300, help="number of scripts")
    parser.add_argument("--first", type=int, default=0, help="seed of the first one")
    parser.add_argument("--only", type=int, nargs="*", help="these seeds instead")
    parser.add_argument("--faults", action="store_true", help="run the scripts of known faults instead")
    parser.add_argument("--commit", help="run this commit's nodes")
    parser.add_argument("--at-once", type=int, default=3)
    given = parser.parse_args()
    os.environ.setdefault("OMP_NUM_THREADS", "1")
    root = Path(tempfile.mkdtemp(prefix="oracle-"))
    program = released_program(given.commit) if given.commit else None
    seeds = given.only or range(given.first, given.first + given.seeds)
    scripts = FAULTS if given.faults else {f"seed {seed}": draw(seed) for seed in seeds}
    turns, counts = asyncio.Semaphore(given.at_once), Counter()

    async def one(name: str, habits: Habits) -> None:
        (folder := root / name.replace(" ", "-")).mkdir()
        async with turns, node_group(folder) as nodes:
            try:
                verdict = judge(await run(habits, nodes, program))
            except (AssertionError, TimeoutError) as error:
                verdict = Verdict([], [str(error).partition("\n")[0]])
        counts[kind := "wrong" if verdict.wrong else "warn" if verdict.warned else "agree"] += 1
        if kind != "agree":
            print(f"{name} ({habits}): {kind}: {'; '.join(verdict.wrong or verdict.warned)}", flush=True)
        if not verdict.wrong:
            shutil.rmtree(folder)

    await asyncio.gather(*(one(name, habits) for name, habits in scripts.items()))
    print(f"{counts['agree']} agree, {counts['warn']} warn, {counts['wrong']} are wrong; their files are in {root}")
    return int(counts["wrong"] > 0)


sys.exit(asyncio.run(main()))
