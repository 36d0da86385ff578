"""Bracket the settings of a system, with a seed that no table has. Finished runs are stored, so it can be resumed."""

from __future__ import annotations

import functools
import math
from dataclasses import replace

from time_to_loss.cells import planned_job
from time_to_loss.plan import DDP, DILOCO, ONE, SCENARIOS, Job, Tuning, tuning_of
from time_to_loss.results import Cell, Results
from time_to_loss.search import SLOPE, best_rung

SEED = 1000
LADDERS = {
    "rate": (0.5e-3, 0.7e-3, 1e-3, 1.4e-3, 2e-3, 2.8e-3, 4e-3, 5.6e-3, 8e-3, 11e-3, 16e-3),
    "rank": (1, 2, 4, 8, 16, math.inf),  # fp16 halves the bytes, about as a rank of 32 would
    "first_compressed": (2, 10, 50, 200),
    "outer_rate": (0.12, 0.18, 0.25, 0.35, 0.5, 0.7, 1.0, 1.4),
    "interval": (2, 4, 10, 20, 50, 100, 200, 400, 800),
    "overlap": (0.0, 0.25, 0.5, 0.75, 1.0),
}
TIMED_STEPS = 20
"""A run of at least so many steps shows how long a step takes."""


def tune(system: str, scenario: str, results: Results) -> Tuning:
    """Return settings of which none is better one rung higher or lower, with the length that they need."""
    job = planned_job(Cell(system, scenario, SEED), tuning_of(system, scenario), results)
    while True:
        tuning = job.tuning
        for name in _settings(job):
            cost = functools.partial(_cost, replace(job, tuning=tuning), name, results=results)
            tuning = replace(tuning, **{name: best_rung(LADDERS[name], getattr(tuning, name), cost)})
        if tuning == job.tuning:
            return replace(tuning, length=round(job.steps / job.size.steps, 2))
        job = replace(job, tuning=tuning)


def _settings(job: Job) -> list[str]:
    """Return the names of the settings that matter for a job."""
    if job.system == DILOCO:
        return ["rate", "outer_rate", "interval", "overlap"]
    if job.system == DDP and SCENARIOS[job.scenario].slow_network:
        return ["rate", "rank", *(["first_compressed"] if math.isfinite(job.tuning.rank) else [])]
    return ["rate"]


def _cost(job: Job, name: str, value: float, *, results: Results) -> float:
    """Return the logarithm of the time to the loss if a setting has this value, but for a constant."""
    tried = replace(job, tuning=replace(job.tuning, **{name: value}))
    cost = float(results.run_once(tried.untimed())["loss"]) / SLOPE
    return cost if job.system == ONE or name.endswith("rate") else cost + math.log(_step_s(tried, results))


def _step_s(job: Job, results: Results) -> float:
    """Return the mean time of a job's steps, from short runs. Learning rates have no effect on it."""

    def seconds(steps: int, tuning: Tuning) -> float:
        return float(results.run_once(replace(job, steps=steps, tuning=tuning))["seconds"])

    usual = tuning_of(job.system, job.scenario)
    tuning = replace(job.tuning, rate=usual.rate, outer_rate=usual.outer_rate, first_compressed=2)
    if not 0 < tuning.rank < math.inf:
        steps = max(tuning.interval, TIMED_STEPS)
        return seconds(steps, tuning) / steps
    # PowerSGD's first steps send fp32, and take far longer than the others.
    first_s = seconds(2, replace(tuning, rank=0)) / 2
    later_s = (seconds(2 + TIMED_STEPS, tuning) - 2 * first_s) / TIMED_STEPS
    first = min(job.tuning.first_compressed, job.steps)
    return (first * first_s + (job.steps - first) * max(job.size.step_s, later_s)) / job.steps
