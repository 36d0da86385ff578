"""Measure the loss and the speed-up of unchanged scripts under `--auto --epochs`, beside one machine.

    make speed-up                                     # all rows; steps sleep; goes on where it has stopped
    PYTHONPATH=benchmarks python -m speed_up cores    # steps that compute: one core, and two nodes with a core each
    PYTHONPATH=benchmarks python -m speed_up rates    # one machine's loss at half and twice each task's rate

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
from figures.parts import speed_up

from speed_up.tasks import LANGUAGE, ONE, ROWS, TASKS, Machines, Task, prepare
from speed_up.trial import Trial

STEP_S = 0.1
STEPS_PER_CORE_S = 55.0
"""Steps a second that trials which run side by side may make for each core. With more, steps begin to last too long."""
COMPUTING = replace(LANGUAGE, name="pretraining", epochs=3, batch=32, rate=8e-3)
"""The language model with batches that are large enough for a step to be mostly computing."""


def measure(trials: Sequence[Trial], folder: Path, steps_per_s: float) -> None:
    """Run the trials that have no result in the folder yet, as many at a time as fit into `steps_per_s`."""

    def load(trial: Trial) -> float:
        return sum(trial.machines.speeds) / trial.step_s if trial.step_s else steps_per_s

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
    """Return the held-out loss and the seconds of each task and row, as means over the row's seeds."""

    def means(task: Task, row: Machines) -> dict[str, float]:
        paths = [folder / f"{Trial(task, row, seed, 0).name}.json" for seed in range(row.seeds)]
        seeds = [json.loads(path.read_text()) for path in paths]
        return {key: statistics.fmean(seed[key] for seed in seeds) for key in ("loss", "seconds")}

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
    parser.add_argument("verb", nargs="?", choices=["table", "cores", "rates"], default="table")
    parser.add_argument("--folder", type=Path, help="for data, logs and results; default: in build/speed-up")
    parser.add_argument("--step-s", type=float, default=STEP_S, help="how long a step of the fastest machine lasts")
    parser.add_argument("--tasks", nargs="+", choices=TASKS, default=list(TASKS))
    parser.add_argument("--rows", nargs="+", choices=ROWS, default=list(ROWS))
    options = parser.parse_args()
    tasks, step_s = [TASKS[name] for name in options.tasks], options.step_s
    folder = (options.folder or machine.ROOT / f"build/speed-up/{machine.commit()}_{step_s:g}").absolute()
    rows = [ROWS[name] for name in dict.fromkeys((ONE.name, *options.rows))]
    prepare(folder / "data")
    if options.verb == "rates":
        print_rates(tasks, folder / "data")
        return
    if options.verb == "cores":
        tasks, rows, step_s = [COMPUTING], [ONE, ROWS["2"]], 0.0
    trials = [Trial(task, row, seed, step_s) for task in tasks for row in rows for seed in range(row.seeds)]
    trials.sort(key=lambda one: -one.task.batches * one.task.epochs / sum(one.machines.speeds))  # the longest first
    measure(trials, folder, STEPS_PER_CORE_S * len(os.sched_getaffinity(0)))
    found = results(tasks, rows, folder)
    print(speed_up(found), json.dumps(found), sep="\n")


if __name__ == "__main__":
    main()
