"""Compare generated scripts on nodes with one machine: `python -m oracle --seeds 300`, with `tests` on PYTHONPATH.

Prints each script that differs at once, and at the end how many agree, were warned, were refused, and are wrong. Each
result is appended to `results.jsonl` in `--folder`; with the same folder, a later call runs only the scripts that are
missing. Without `--folder` and `--only`, the same command resumes for as long as no source file has changed.
"""

from __future__ import annotations

import argparse
import dataclasses
import importlib
import tempfile
from collections import Counter
from collections.abc import Mapping, Sequence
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

from support.campaign import Campaign, Result, add_options, launch
from support.node_process import Nodes, node_group
from support.released import released_program

Script = Habits | Plan | ExactPlan


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    add_options(parser, seeds=300)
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
    return parser.parse_args()


def chosen_scripts(given: argparse.Namespace, seeds: Sequence[int]) -> Mapping[str, Script]:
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


async def load_libraries(scripts: list[Script]) -> None:
    """Import the libraries of scripts and daemons into the fork servers. Later, that would stall running trials."""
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
    campaign = Campaign("oracle", given, (given.adascale, given.commit))
    program = released_program(given.commit) if given.commit else None
    scripts = chosen_scripts(given, campaign.seeds)

    async def try_named(name: str, nodes: Nodes) -> Result:
        try:
            verdict = await try_script(scripts[name], nodes, program, adascale=given.adascale)
        except (AssertionError, TimeoutError) as error:
            verdict = Verdict(wrong=[str(error).partition("\n")[0] or repr(error)])
        if reasons := verdict.wrong or verdict.refused or verdict.warned:
            print(f"{name} ({scripts[name]}): {verdict.outcome}: {'; '.join(reasons)}", flush=True)
        return {"outcome": verdict.outcome, **dataclasses.asdict(verdict)}

    missing = campaign.missing(list(scripts))
    if any(isinstance(plan, ExactPlan) and plan.device != "cpu" for plan in scripts.values()):
        importlib.import_module("support.sim_device").device_for_tests()  # compiles it, and imports torch
    await load_libraries([scripts[name] for name in missing])
    await campaign.run(missing, try_named)
    counts, repeated = Counter(campaign.results[name]["outcome"] for name in scripts), campaign.repeated
    summary = "{} agree, {} were warned, {} were refused, {} are wrong".format(*(counts[kind] for kind in OUTCOMES))
    print(summary + f"; {repeated} have run again" * bool(repeated) + f"; the files are in {campaign.folder}")
    return int(counts["wrong"] > 0)


launch(main)
