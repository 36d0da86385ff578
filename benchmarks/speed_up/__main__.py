"""Measure the loss and the speed-up of unchanged scripts under `--auto --epochs`, beside one machine.

    make speed-up                                     # all rows; steps sleep; goes on where it has stopped
    make speed-up DO=links                            # only the rows with slow links; DO=table: only the others
    PYTHONPATH=benchmarks python -m speed_up cores    # steps that compute: one core, and two nodes with a core each
    PYTHONPATH=benchmarks python -m speed_up rates    # one machine's loss at half and twice each task's rate
    PYTHONPATH=benchmarks python -m speed_up links-rates    # the same for the tasks of the slow links

It prints a table in Markdown, and as its last line one JSON object. Delete its folder to measure again.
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
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from dataclasses import replace
from pathlib import Path
from typing import Any

import machine
from figures.parts import slow_speed_up, speed_up

from speed_up.tasks import LANGUAGE, ONE, ROWS, SLOW_ROWS, TASKS, WIDE_TASKS, Machines, Task, prepare
from speed_up.trial import Trial

STEP_S = 0.1
WIDE_COST = 1.2
"""Processor time of a step with a model for slow links, relative to the others."""
STEPS_PER_CORE_S = 55.0
"""Steps a second that trials which run side by side may make for each core. With more, steps begin to last too long."""
COMPUTING = replace(LANGUAGE, name="pretraining", epochs=3, batch=32, rate=8e-3)
"""The language model with batches that are large enough for a step to be mostly computing."""


def measure(trials: Sequence[Trial], folder: Path, steps_per_s: float) -> None:
    """Run the trials that have no result in the folder yet, as many at a time as fit into `steps_per_s`."""

    def load(trial: Trial) -> float:
        cost = WIDE_COST if trial.task in WIDE_TASKS.values() else 1.0
        return cost * sum(trial.machines.speeds) / trial.step_s if trial.step_s else steps_per_s

    def run(trial: Trial) -> None:
        result = trial.run(folder / "data", folder / trial.name)
        (folder / f"{trial.name}.json").write_text(json.dumps(result))
        print(trial.name, result, file=sys.stderr, flush=True)

    waiting = [trial for trial in trials if not (folder / f"{trial.name}.json").exists()]
    running: dict[Future[None], Trial] = {}
    with ThreadPoolExecutor(len(trials)) as pool:
        while waiting or running:
            free = steps_per_s - sum(map(load, running.values()))
            if trial := next((one for one in waiting if load(one) <= free or not running), None):
                waiting.remove(trial)
                running[pool.submit(run, trial)] = trial
                continue
            for done in wait(running, return_when=FIRST_COMPLETED).done:
                del running[done]
                done.result()


def results(tasks: Sequence[Task], rows: Sequence[Machines], folder: Path) -> dict[str, Any]:
    """Return the results of each task and row, as means over the row's seeds."""

    def means(task: Task, row: Machines) -> dict[str, float]:
        paths = [folder / f"{Trial(task, row, seed, 0).name}.json" for seed in range(row.seeds)]
        seeds = [json.loads(path.read_text()) for path in paths]
        return {key: statistics.fmean(seed[key] for seed in seeds) for key in seeds[0]}

    return {"tasks": {task.title: {row.title: means(task, row) for row in rows} for task in tasks}}


def print_rates(tasks: Sequence[Task], data: Path) -> None:
    """Print one machine's held-out loss at half, once and twice the rate of each task."""
    for task in tasks:
        for rate in (task.rate / 2, task.rate, 2 * task.rate):
            with tempfile.TemporaryDirectory() as home:
                subprocess.run([sys.executable, *task.arguments(data, rate)], cwd=home, check=True)
                print(task.name, rate, json.loads((Path(home) / "result.json").read_text())["loss"], flush=True)


def main() -> None:
    parser = argparse.ArgumentParser("speed_up", description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    verbs = ["table", "links", "cores", "rates", "links-rates"]
    parser.add_argument("verb", nargs="?", choices=verbs, help="default: the first two")
    parser.add_argument("--folder", type=Path, help="for data, logs and results; default: in build/speed-up")
    parser.add_argument("--step-s", type=float, default=STEP_S, help="how long a step of the fastest machine lasts")
    parser.add_argument("--tasks", nargs="+", choices=TASKS, default=list(TASKS))
    parser.add_argument("--rows", nargs="+", choices=ROWS | SLOW_ROWS, default=list(ROWS | SLOW_ROWS))
    options = parser.parse_args()
    folder = (options.folder or machine.ROOT / f"build/speed-up/{machine.commit()}_{options.step_s:g}").absolute()
    for verb in [options.verb] if options.verb else ["table", "links"]:
        run_verb(verb, options, folder / "links" if verb.startswith("links") else folder)


def run_verb(verb: str, options: argparse.Namespace, folder: Path) -> None:
    """Measure and print one table."""
    all_tasks, all_rows = (WIDE_TASKS, SLOW_ROWS) if verb.startswith("links") else (TASKS, ROWS)
    tasks, step_s = [all_tasks[name] for name in options.tasks], options.step_s
    rows = [all_rows[name] for name in dict.fromkeys((ONE.name, *options.rows)) if name in all_rows]
    if verb == "cores":
        tasks, rows, step_s = [COMPUTING], [ONE, ROWS["2"]], 0.0
    elif len(rows) == 1 and ONE.name not in options.rows:
        return  # the rows that were asked for are those of the other table
    prepare(folder / "data", tasks)
    if verb.endswith("rates"):
        print_rates(tasks, folder / "data")
        return
    trials = [Trial(task, row, seed, step_s) for task in tasks for row in rows for seed in range(row.seeds)]
    trials.sort(key=lambda one: -one.task.batches * one.task.epochs / sum(one.machines.speeds))  # the longest first
    measure(trials, folder, STEPS_PER_CORE_S * len(os.sched_getaffinity(0)))
    found = results(tasks, rows, folder)
    print((slow_speed_up if verb == "links" else speed_up)(found), json.dumps(found), sep="\n")


if __name__ == "__main__":
    main()
