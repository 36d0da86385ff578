"""Measure a cell of the table, or all that are missing, side by side as far as the processors allow."""

from __future__ import annotations

import math
import os
import subprocess
import sys
import time
from collections.abc import Sequence
from dataclasses import asdict

from time_to_loss.plan import DDP, DILOCO, EQUAL, OURS, SCENARIOS, SLOW, Job, bracketed
from time_to_loss.results import Cell, Results
from time_to_loss.run import run
from time_to_loss.search import estimate, next_steps

LONGER = {OURS: (1.05, 1.3), DILOCO: (1.4, 1.8)}
"""Length of a system's first run relative to DDP's, on a fast and on the slow network."""
BUSY_CORES, WAITING_CORES, SENDING_CORES = 0.6, 0.15, 0.3
"""What a cell of the default size takes; one whose hosts mostly wait for the slowest; and for the emulated links."""
USED = 0.75
"""Part of the cores that cells may take together. With more, steps and restarts take measurably longer."""


def measure(cell: Cell, results: Results, most_runs: int) -> None:
    """Train until the loss lies between those of two runs, or is that of one; store the runs."""
    size, tuning = results.size, bracketed(cell.system, cell.scenario)

    def run_for(steps: int) -> dict[str, float]:
        return run(Job(**cell._asdict(), steps=steps, size=size, tuning=tuning))

    if cell.system == DDP:  # it computes the same in every scenario
        runs = [run_for(size.steps)]
    else:
        if not (reference := results.read(cell.reference)):
            sys.exit(f"the loss to reach is not known: measure `cell {DDP} {EQUAL} --seeds {cell.seed}` first")
        target, equal = reference["runs"][0]["loss"], results.read(cell._replace(scenario=EQUAL))
        guess = LONGER[cell.system][cell.scenario == SLOW] * size.steps
        if equal and cell.scenario != SLOW:
            guess = estimate(equal["runs"], target).steps
        runs = [run_for(tuning.interval * max(1, round(guess / tuning.interval)))]
        while len(runs) < most_runs and estimate(runs, target).bound:
            runs.append(run_for(next_steps(runs[-1], target, tuning.interval)))
    results.write(cell, tuning=asdict(tuning), runs=runs)


def measure_missing(cells: Sequence[Cell], results: Results, options: Sequence[str]) -> list[Cell]:
    """Measure each cell that has no result, in a process with these options; return those that have failed."""
    # First come those that run alone, then those that others need, then those that take longest.
    waiting = sorted(
        (cell for cell in cells if not results.read(cell)),
        key=lambda cell: (_cores(cell) < math.inf, cell.scenario != EQUAL, cell.system != DDP, _cores(cell)),
    )
    running: dict[Cell, subprocess.Popen[bytes]] = {}
    while waiting or running:
        for cell in list(waiting):
            needed = set() if cell.system == DDP else {cell.reference, cell._replace(scenario=EQUAL)} - {cell}
            room = not running or math.fsum(map(_cores, [*running, cell])) <= USED * len(os.sched_getaffinity(0))
            if room and needed.isdisjoint([*waiting, *running]):
                waiting.remove(cell)
                named = ["cell", cell.system, cell.scenario, *options, f"--seeds={cell.seed}"]
                running[cell] = subprocess.Popen([sys.executable, "-m", "time_to_loss", *named])
        time.sleep(1.0)  # until the next look
        running = {cell: process for cell, process in running.items() if process.poll() is None}
    return [cell for cell in cells if not results.read(cell)]


def _cores(cell: Cell) -> float:
    if cell.scenario == EQUAL and cell.system != DILOCO:  # they are a few percent apart, so each runs alone
        return math.inf
    if (cell.system, cell.scenario) == (DDP, SLOW):
        return SENDING_CORES
    waits = cell.system != OURS and min(SCENARIOS[cell.scenario].speeds) < 1
    return WAITING_CORES if waits else BUSY_CORES
