"""Compare generated scripts on nodes with one machine: `python -m oracle --seeds 300`, with `tests` on PYTHONPATH.

Prints each script that differs at once, and at the end how many agree, were warned, were refused, and are wrong. Each
result is appended to `results.jsonl` in `--folder`; with the same folder, a later call runs only the scripts that are
missing. Without `--folder` and `--only`, the same command resumes for as long as no source file has changed.
"""

from __future__ import annotations

import argparse
import asyncio
import compileall
import dataclasses
import hashlib
import importlib
import json
import os
import shutil
import signal
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Mapping
from pathlib import Path

from oracle.drawing import draw, draw_0_3, draw_divided, draw_respelled, kind_of
from oracle.exact import best as best_judge
from oracle.exact import judge as exact_judge
from oracle.exact import script as exact_script
from oracle.exact import trial as exact_trial
from oracle.exact.plan import ExactPlan, draw_exact, draw_with_best
from oracle.habits import FAULTS, Habits
from oracle.judge import OUTCOMES, Verdict, judge
from oracle.restarts import judge as restart_judge
from oracle.restarts import trial as restart_trial
from oracle.restarts.plan import Plan, draw_plan, draw_with_habits
from oracle.script import source
from oracle.spelling import SCRIPT
from oracle.trainings.judge import try_trainings
from oracle.trainings.plan import TrainingsPlan, draw_trainings
from oracle.trial import run

from support.node_process import Nodes, node_group
from support.released import released_program

ROOT = Path(__file__).parents[2]
LEAN = ROOT / "tests/support/lean"
SOURCES = ("adpsgd_node", "cli", "tests/oracle", "tests/support")
"""The folders whose code decides a result."""

Script = Habits | Plan | ExactPlan


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=300, help="number of scripts")
    parser.add_argument("--first", type=int, default=0, help="seed of the first one")
    parser.add_argument("--only", type=int, nargs="*", help="these seeds instead")
    parser.add_argument("--exact", action="store_true", help="draw scripts that must equal plain Python's exactly")
    parser.add_argument("--best", action="store_true", help="draw such scripts, which also keep their best model")
    parser.add_argument("--trainings", action="store_true", help="draw scripts with stages or folds")
    parser.add_argument("--as-drawn", action="store_true", help="do not respell the scripts, or add habits to restarts")
    parser.add_argument("--of-0-3", action="store_true", help="draw the scripts that version 0.3.0 was tested with")
    parser.add_argument("--faults", action="store_true", help="run the scripts of known faults instead")
    parser.add_argument("--adascale", action="store_true", help="let the run weight its samples")
    parser.add_argument("--divided", action="store_true", help="draw scripts whose steps the nodes divide")
    parser.add_argument("--restarts", action="store_true", help="draw scripts that are stopped or killed at any point")
    parser.add_argument("--commit", help="run this commit's nodes")
    parser.add_argument("--at-once", type=int, default=6, help="scripts side by side; they mostly sleep")
    parser.add_argument("--folder", type=Path, help="for the results, and the files of wrong scripts")
    parser.add_argument("--again", action="store_true", help="also run the scripts that the folder lists as wrong")
    parser.add_argument("--keep", action="store_true", help="keep the files of all scripts")
    return parser.parse_args()


def chosen_scripts(given: argparse.Namespace) -> Mapping[str, Script]:
    seeds = given.only or range(given.first, given.first + given.seeds)
    if given.exact:
        return {f"seed {seed} exact": draw_exact(seed) for seed in seeds}
    if given.best:
        return {f"seed {seed} with a best model": draw_with_best(seed) for seed in seeds}
    if given.trainings:
        return {f"seed {seed} with several trainings": draw_trainings(seed) for seed in seeds}
    if given.faults:
        return FAULTS
    if given.restarts and given.as_drawn:
        return {f"seed {seed} with restarts as drawn": draw_plan(seed) for seed in seeds}
    if given.restarts:
        return {f"seed {seed} with restarts": draw_with_habits(seed) for seed in seeds}
    if given.divided:
        return {f"seed {seed} divided": draw_divided(seed) for seed in seeds}
    if given.of_0_3:
        return {f"seed {seed} of 0.3": draw_0_3(seed) for seed in seeds}
    if given.as_drawn:
        return {f"seed {seed} as drawn, {kind_of(seed)}": draw(seed) for seed in seeds}
    return {f"seed {seed}, {kind_of(seed)}": draw_respelled(seed) for seed in seeds}


def default_folder(given: argparse.Namespace) -> Path:
    """Return a folder that has results only of the same options and the same code."""
    if given.only:
        return Path(tempfile.mkdtemp(prefix="oracle-"))
    digest = hashlib.sha256(repr((given.adascale, given.commit)).encode())
    for path in sorted(path for name in SOURCES for path in (ROOT / name).rglob("*.py")):
        digest.update(path.read_bytes())
    return ROOT / "build" / f"oracle-{digest.hexdigest()[:12]}"


async def load_libraries(scripts: list[Script]) -> None:
    """Import the libraries of scripts and daemons into the fork servers. Later, that would stall running trials."""
    # With PYTHONDONTWRITEBYTECODE, each script would compile the modules that the server does not import.
    compileall.compile_dir(ROOT / "adpsgd_node", quiet=1)
    with tempfile.TemporaryDirectory(prefix="oracle-") as name:
        # `run_alone` imports what the text of a script names.
        texts = [source(habits) for habits in scripts if isinstance(habits, Habits)]
        texts += [exact_script.files(plan)[SCRIPT] for plan in scripts if isinstance(plan, ExactPlan)]
        (script := Path(name, "names.py")).write_text(repr("adpsgd_node torch" + "".join(texts)))
        async with node_group(Path(name)) as nodes:
            await nodes.run_alone([str(script)])
            await nodes.start("first", "--help").ended()


async def try_script(habits: Script, nodes: Nodes, program: Path | None, *, adascale: bool) -> Verdict:
    if isinstance(habits, TrainingsPlan):
        return await try_trainings(habits, nodes)
    if isinstance(habits, ExactPlan):
        return (best_judge if habits.keeps else exact_judge).judge(await exact_trial.run(habits, nodes))
    if isinstance(habits, Plan):
        return restart_judge.judge(await restart_trial.run(habits, nodes, program))
    return judge(await run(habits, nodes, program, adascale=adascale or habits.divides))


async def main() -> int:
    given = parse()
    signal.signal(signal.SIGTERM, signal.getsignal(signal.SIGINT))  # ends the nodes, as Ctrl-C does
    os.environ.setdefault("OMP_NUM_THREADS", "1")
    os.environ["PYTHONPATH"] = os.pathsep.join([str(LEAN), os.environ.get("PYTHONPATH", "")])
    root = (given.folder or default_folder(given)).resolve()
    root.mkdir(parents=True, exist_ok=True)
    (results := root / "results.jsonl").touch()
    outcomes = {one["script"]: one["outcome"] for one in map(json.loads, results.read_text().splitlines())}
    program = released_program(given.commit) if given.commit else None
    scripts, turns = chosen_scripts(given), asyncio.Semaphore(given.at_once)

    async def one(name: str, habits: Script) -> None:
        async with turns:
            folder, began = root / name.partition(",")[0].replace(" ", "-"), time.monotonic()
            shutil.rmtree(folder, ignore_errors=True)
            folder.mkdir()
            async with node_group(folder) as nodes:
                try:
                    verdict = await try_script(habits, nodes, program, adascale=given.adascale)
                except (AssertionError, TimeoutError) as error:
                    verdict = Verdict(wrong=[str(error).partition("\n")[0] or repr(error)])
        outcomes[name] = verdict.outcome
        result = {"script": name, "outcome": verdict.outcome, "seconds": round(time.monotonic() - began, 1)}
        with results.open("a") as file:
            print(json.dumps(result | dataclasses.asdict(verdict)), file=file)
        if reasons := verdict.wrong or verdict.refused or verdict.warned:
            print(f"{name} ({habits}): {verdict.outcome}: {'; '.join(reasons)}", flush=True)
        if not verdict.wrong and not given.keep:
            shutil.rmtree(folder)

    missing = [name for name in scripts if name not in outcomes or (given.again and outcomes[name] == "wrong")]
    repeated = sum(name in outcomes for name in missing)
    print(f"{len(missing)} of {len(scripts)} scripts are to run; the results are in {results}", flush=True)
    if any(isinstance(plan, ExactPlan) and plan.device != "cpu" for plan in scripts.values()):
        importlib.import_module("support.sim_device").device_for_tests()  # compiles it, and imports torch
    await load_libraries([scripts[name] for name in missing])
    await asyncio.gather(*(one(name, scripts[name]) for name in missing))
    counts = Counter(outcomes[name] for name in scripts)
    summary = "{} agree, {} were warned, {} were refused, {} are wrong".format(*(counts[kind] for kind in OUTCOMES))
    print(summary + f"; {repeated} that were wrong have run again" * bool(repeated) + f"; the files are in {root}")
    return int(counts["wrong"] > 0)


# A background job of a shell script begins with SIGINT ignored, and `main` would then ignore SIGTERM, too.
signal.signal(signal.SIGINT, signal.default_int_handler)
sys.exit(asyncio.run(main()))
