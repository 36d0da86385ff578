"""Measure a cell of the table, or all that are missing, side by side as far as the processors allow."""

from __future__ import annotations

import math
import os
import subprocess
import sys
import time
from collections.abc import Sequence
from dataclasses import asdict, replace

from time_to_loss.plan import (
    ACCUMULATED,
    DDP,
    DILOCO,
    EQUAL,
    KILLED,
    ONE,
    OURS,
    PATIENCE,
    SLOW,
    SLOWEST,
    UNEQUAL,
    Job,
    Tuning,
    reference_of,
    tuning_of,
)
from time_to_loss.results import Cell, Results
from time_to_loss.run import run
from time_to_loss.search import Estimate, estimate, multiple_near, search, stretched

CORES = {OURS: math.inf, ONE: 0.1, DDP: 0.4, DILOCO: 0.4}
"""Processors that a cell of the default size needs. adpsgd-node gets the whole machine: if its scripts wait for a
processor, `--max-slowdown` makes the nodes average less often, and the run takes up to a quarter longer."""
OTHER_CORES = {
    (DDP, EQUAL): math.inf,  # this cell and the next two are the closest rivals
    (DDP, ACCUMULATED): math.inf,
    (DDP, UNEQUAL): math.inf,
    (DDP, KILLED): math.inf,  # it restarts four ranks
    (DDP, SLOW): 0.2,  # this cell and the following mostly wait for their links
    (DDP, SLOWEST): 0.1,
    (OURS, SLOWEST): 0.4,
}
"""Processors for the cells that need more or fewer than others of their system."""
USED = 0.75
"""Part of the cores that cells may take together. With more, steps and restarts take measurably longer."""
UNTIMED_RUNS = 4
"""Most runs without sleeps in the search for the length of a schedule."""


def target_loss(scenario: str, seed: int, results: Results) -> float:
    """Return the loss of one machine, which all systems must reach."""
    scenario = reference_of(scenario)
    job = Job(
        system=ONE,
        scenario=scenario,
        seed=seed,
        steps=results.size.steps,
        size=results.size,
        tuning=tuning_of(ONE, scenario),
    )
    return float(results.run_once(job.untimed())["loss"])


def planned_job(cell: Cell, tuning: Tuning, results: Results) -> Job:
    """Return the first timed run of a cell.

    adpsgd-node gets the script of one machine as it is. DDP and DiLoCo get the length with which they end at the loss.
    """
    job = Job(**cell._asdict(), steps=results.size.steps, size=results.size, tuning=tuning)
    if cell.system in {ONE, OURS}:
        return job
    return replace(job, steps=multiple_near(_needed(job, results).steps, _multiple(tuning)))


def _needed(job: Job, results: Results) -> Estimate:
    """Return the length with which DDP or DiLoCo ends at the loss, from runs without sleeps."""
    target, multiple = target_loss(job.scenario, job.seed, results), _multiple(job.tuning)
    runs = search(
        lambda steps: results.run_once(replace(job, steps=steps).untimed()),
        multiple_near(job.tuning.length * job.size.steps, multiple),
        target,
        multiple=multiple,
        most_runs=UNTIMED_RUNS,
        most_steps=PATIENCE * job.size.steps,
    )
    return estimate(runs, target)


def measure(cell: Cell, results: Results, most_runs: int) -> None:
    """Time a cell; store its runs and their outcome. most_runs: of adpsgd-node, if its first run misses the loss."""
    job = planned_job(cell, tuning_of(cell.system, cell.scenario), results)
    target = target_loss(cell.scenario, cell.seed, results)
    runs = [first := run(job)]
    if cell.system in {DDP, DILOCO}:
        outcome = stretched(first, _needed(job, results))
    elif cell.system == ONE or first["loss"] <= target:
        outcome = Estimate.of(first)  # a user does not shorten the script, so a loss below one machine's earns no time
    else:
        runs = search(
            lambda steps: first if steps == job.steps else run(replace(job, steps=steps)),
            job.steps,
            target,
            multiple=1,
            most_runs=most_runs,
            most_steps=PATIENCE * job.size.steps,
        )
        outcome = estimate(runs, target)
    results.write(cell, settings=str(job.tuning), target=target, outcome=asdict(outcome), runs=runs)


def measure_missing(cells: Sequence[Cell], results: Results, options: Sequence[str]) -> list[Cell]:
    """Measure each cell that has no result, in a process with these options; return those that have failed."""
    waiting = sorted((cell for cell in cells if not results.read(cell)), key=lambda cell: -_cores(cell))
    for cell in waiting:  # runs without sleeps fill the cores, so they come before any that is timed
        planned_job(cell, tuning_of(cell.system, cell.scenario), results)
    running: dict[Cell, subprocess.Popen[bytes]] = {}
    while waiting or running:
        for cell in list(waiting):
            if not running or math.fsum(map(_cores, [*running, cell])) <= USED * len(os.sched_getaffinity(0)):
                waiting.remove(cell)
                named = ["cell", cell.system, cell.scenario, *options, f"--seeds={cell.seed}"]
                running[cell] = subprocess.Popen([sys.executable, "-m", "time_to_loss", *named])
        time.sleep(1.0)  # until the next look
        running = {cell: process for cell, process in running.items() if process.poll() is None}
    return [cell for cell in cells if not results.read(cell)]


def _multiple(tuning: Tuning) -> int:
    """Return the number of which a schedule's length must be a multiple: DiLoCo ends with an outer step."""
    return max(1, tuning.interval // 2)


def _cores(cell: Cell) -> float:
    return OTHER_CORES.get((cell.system, cell.scenario), CORES[cell.system])
