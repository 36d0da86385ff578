"""Measure the loss and the speed-up of unchanged scripts under `--auto --epochs`, compared with one machine.

    make speed-up                                     # all five tables; goes on where it has stopped
    make speed-up DO=computing                        # scripts whose steps compute, on the clock; needs two idle cores
    make speed-up DO="computing --scripts mlp --kinds nodes other --other-bin OLD/bin"    # against another installation
    make speed-up DO="computing --kinds rates"        # one machine's loss at half and twice each script's learning rate
    make speed-up DO=example                          # README's example, from the command to the exit
    make speed-up DO=recipes                          # recipes with gradient accumulation; one of them needs trl
    make speed-up DO=table                            # tiny models, with simulated compute
    make speed-up DO=links                            # the same over slow links
    make speed-up DO=many                             # accumulation on up to 32 nodes; takes 14 GB of memory
    make speed-up DO=everyday                         # a script that stops early and keeps its best epoch, on 4 nodes
    make speed-up DO="long --step-s 0.15"             # 32,768 steps on 16 nodes; prints only the JSON object
    make speed-up DO=pretrained                       # pretrained models, whose steps compute
    make speed-up DO="pretrained --cells resnet-4"    # measure only these cells; without names, only print the table
    PYTHONPATH=benchmarks python -m speed_up rates    # one machine's loss at half and twice each task's learning rate
    PYTHONPATH=benchmarks python -m speed_up links-rates    # the same for the tasks of the slow links

It prints each table in Markdown, and then as one JSON object. To measure again, delete the folder, or a result in it.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import machine
from figures.parts import (
    computing,
    early_stopping,
    example_stages,
    many_divided,
    pretrained,
    recipes,
    slow_speed_up,
    speed_up,
)

from speed_up import everyday, example, many
from speed_up.computing import table as computing_table
from speed_up.computing.cells import RECIPES, Kind
from speed_up.long_run import long_run
from speed_up.pretrained.cells import CELLS
from speed_up.pretrained.table import Table
from speed_up.recipes import table as recipes_table
from speed_up.schedule import measure
from speed_up.tasks import ONE, ROWS, SLOW_ROWS, TASKS, WIDE_TASKS, Task, prepare
from speed_up.trial import Trial

STEP_S = 0.1


def results(trials: Sequence[Trial]) -> dict[str, Any]:
    """Return the stored results by task and row, as means over the row's seeds."""
    seeds: dict[tuple[str, str], list[dict[str, float]]] = {}
    for trial in trials:
        result = json.loads(trial.result_file.read_text())
        if trial.machines.name == ONE.name:  # a delay by other trials must not favor the nodes
            result["seconds"] = result["last_step_s"] = trial.task.batches * trial.task.epochs * trial.step_s
        seeds.setdefault((trial.task.title, trial.machines.title), []).append(result)
    tasks: dict[str, dict[str, dict[str, float]]] = {}
    for (task, row), runs in seeds.items():
        tasks.setdefault(task, {})[row] = {key: statistics.fmean(run[key] for run in runs) for key in runs[0]}
    return {"tasks": tasks}


def print_rates(task: Task, data: Path) -> None:
    """Print one machine's held-out loss at half, once and twice the rate of a task."""
    for rate in (task.rate / 2, task.rate, 2 * task.rate):
        with tempfile.TemporaryDirectory() as home:
            subprocess.run([sys.executable, *task.arguments(data, rate)], cwd=home, check=True)
            print(task.name, rate, json.loads((Path(home) / "result.json").read_text())["loss"], flush=True)


def parse(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser("speed_up", description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    verbs = ["computing", "recipes", "table", "links", "pretrained", "example", "many", "everyday", "long"]
    verbs += ["rates", "links-rates"]
    parser.add_argument("verb", nargs="?", choices=verbs, help="default: the first five")
    parser.add_argument("--folder", type=Path, help="for data, logs and results; default: in build/speed-up")
    parser.add_argument("--step-s", type=float, default=STEP_S, help="how long a step of the fastest machine lasts")
    parser.add_argument("--tasks", nargs="+", choices=TASKS, default=list(TASKS))
    parser.add_argument("--rows", nargs="+", choices=ROWS | SLOW_ROWS, default=list(ROWS | SLOW_ROWS))
    parser.add_argument("--cells", nargs="*", choices=CELLS, default=list(CELLS), help="of the pretrained models")
    parser.add_argument("--recipes", nargs="*", choices=recipes_table.CELLS, default=recipes_table.CELLS)
    parser.add_argument(
        "--nodes", type=int, nargs="*", choices=many.NODES, default=many.NODES, help="of the verb `many`"
    )
    parser.add_argument("--small", action="store_true", help="train only briefly; not for `table` and `links`")
    group, kinds = parser.add_argument_group("scripts that compute"), [kind.value for kind in Kind]
    group.add_argument("--scripts", nargs="+", choices=RECIPES, default=list(RECIPES))
    group.add_argument("--kinds", nargs="*", choices=[*kinds, computing_table.RATES], default=kinds, help="none: print")
    group.add_argument("--repeats", type=int, default=3, help="runs of each cell, of which the table has the median")
    group.add_argument("--other-bin", type=Path, help="folder with the adpsgd-node of the kind `other`")
    return parser.parse_args(arguments)


def main(arguments: Sequence[str] | None = None) -> None:
    options = parse(arguments)
    if options.verb == "computing":
        failed = measure_computing(options)
    elif options.verb == "recipes":
        failed = measure_recipes(options)
    elif options.verb == "many":
        folder = options.folder or machine.ROOT / f"build/speed-up/many{'-small' * options.small}"
        store = many.Table(folder.absolute(), options.small)
        failed, found = store.measure(options.nodes), store.results()
        print(many_divided(found), json.dumps(found), sep="\n")
    elif options.verb == "example":
        failed = measure_example(options)
    elif options.verb == "everyday":
        failed = measure_everyday(options)
    elif options.verb == "long":
        print(json.dumps(long_run((options.folder or machine.ROOT / "build/speed-up/long").absolute(), options.step_s)))
        return
    elif options.verb in {None, "pretrained"}:
        table = Table((options.folder or machine.ROOT / "build/speed-up/pretrained").absolute(), options.small)
        cells, failed = table.lacking(options.cells), []  # first, so that a missing package is not reported after hours
        if options.verb is None:
            failed = measure_computing(options) + measure_recipes(options)
            measure_tiny_models(options)
        failed += table.measure(cells)
        found = table.results()
        print(pretrained(found), json.dumps(found), sep="\n")
    else:
        measure_tiny_models(options)
        return
    if failed:
        sys.exit(f"these cells have failed: {' '.join(failed)}")


def measure_computing(options: argparse.Namespace) -> list[str]:
    """Measure and print the table of scripts that compute. Return the names of the cells that have failed."""
    if len(os.sched_getaffinity(0)) < 2:
        sys.exit("the scripts that compute need two processor cores")
    folder = (options.folder or machine.ROOT / "build/speed-up/computing").absolute()
    other_bin = options.other_bin and options.other_bin.absolute()
    table = computing_table.Table(folder, options.small, options.repeats, other_bin)
    failed = table.measure((RECIPES[name] for name in options.scripts), options.kinds)
    found = table.results()
    print(computing(found), json.dumps(found), sep="\n")
    return failed


def measure_recipes(options: argparse.Namespace) -> list[str]:
    """Measure and print the table of recipes. Return the names of the cells that have failed."""
    table = recipes_table.Table((options.folder or machine.ROOT / "build/speed-up/recipes").absolute(), options.small)
    failed, found = table.measure(options.recipes), table.results()
    print(recipes(found), json.dumps(found), sep="\n")
    return failed


def measure_example(options: argparse.Namespace) -> list[str]:
    """Measure and print the table of README's example. Return the names of the runs that have failed."""
    table = example.Table((options.folder or machine.ROOT / "build/speed-up/example").absolute(), options.small)
    failed, found = table.measure(), table.results()
    print(example_stages(found), json.dumps(found), sep="\n")
    return failed


def measure_everyday(options: argparse.Namespace) -> list[str]:
    """Measure and print the table of the everyday script. Return the names of the cells that have failed."""
    folder = options.folder or machine.ROOT / f"build/speed-up/everyday{'-small' * options.small}"
    table = everyday.Table(folder.absolute(), options.small)
    failed, found = table.measure(), table.results()
    print(early_stopping(found), json.dumps(found), sep="\n")
    return failed


def measure_tiny_models(options: argparse.Namespace) -> None:
    """Measure and print what the verb names; without a verb, the tables with and without slow links."""
    folder = (options.folder or machine.ROOT / f"build/speed-up/{machine.commit()}_{options.step_s:g}").absolute()
    chosen = [options.verb] if options.verb else ["table", "links"]
    tables = {verb: trials for verb in chosen if (trials := prepared_trials(verb, options, folder))}
    if options.verb in {"rates", "links-rates"}:
        for task, data in {trial.task: trial.data for trials in tables.values() for trial in trials}.items():
            print_rates(task, data)
        return
    measure([trial for trials in tables.values() for trial in trials])
    for verb, trials in tables.items():
        found = results(trials)
        print((slow_speed_up if verb == "links" else speed_up)(found), json.dumps(found), sep="\n")


def prepared_trials(verb: str, options: argparse.Namespace, folder: Path) -> list[Trial]:
    """Return the trials of one table in its order, and write the data that they read."""
    all_tasks, all_rows = TASKS, ROWS
    if verb.startswith("links"):
        all_tasks, all_rows, folder = WIDE_TASKS, SLOW_ROWS, folder / "links"
    tasks, step_s = [all_tasks[name] for name in options.tasks], options.step_s
    rows = [all_rows[name] for name in dict.fromkeys((ONE.name, *options.rows)) if name in all_rows]
    if len(rows) == 1 and ONE.name not in options.rows:
        return []  # the rows that were asked for are those of the other table
    trials = [Trial(task, row, seed, step_s, folder) for task in tasks for row in rows for seed in range(row.seeds)]
    prepare(trials[0].data, tasks)
    return trials


if __name__ == "__main__":
    main()
