"""Bracket the settings of a system, with runs of DDP's length and a seed that no table has."""

from __future__ import annotations

import functools
import math
from dataclasses import asdict, replace

from time_to_loss.plan import DILOCO, EQUAL, OURS, Job, Tuning
from time_to_loss.results import Results, tuning_name
from time_to_loss.run import run
from time_to_loss.search import SLOPE, best_rung

SEED = 1000
LADDERS = {
    "rate": (0.5e-3, 0.7e-3, 1e-3, 1.4e-3, 2e-3, 2.8e-3, 4e-3, 5.6e-3, 8e-3, 11e-3, 16e-3),
    "outer_rate": (0.12, 0.18, 0.25, 0.35, 0.5, 0.7, 1.0, 1.4),
    "interval": (1, 2, 5, 10, 20, 50, 100),
}
TIMED_STEPS = 20
"""At least; so many show what an interval of DiLoCo costs."""


def tune(system: str, scenario: str, results: Results) -> None:
    """Store settings of a system of which none is better one rung higher or lower, with the loss of all trials."""
    size, tuning = results.size, results.tuning(system, scenario)
    # The loss of a system whose hosts wait for each other depends on neither padding nor network.
    for_loss = size if system == OURS else replace(size, step_s=0.0)
    known = results.read(tuning_name(system, EQUAL)).get("trials", []) if scenario != EQUAL else []
    losses = {Tuning(**trial["tuning"]): trial["loss"] for trial in known}

    @functools.cache
    def step_s(interval: int) -> float:
        steps, timed = max(interval, TIMED_STEPS), Tuning(interval=interval)
        job = Job(system=system, scenario=scenario, seed=SEED, steps=steps, size=size, tuning=timed)
        return float(run(job)["seconds"] / steps)

    def cost(name: str, value: float) -> float:
        """Return the logarithm of the time to a loss, but for a constant."""
        tried = replace(tuning, **{name: value})
        if tried not in losses:
            job = Job(system=system, scenario=EQUAL, seed=SEED, steps=size.steps, size=for_loss, tuning=tried)
            losses[tried] = run(job)["loss"]
        return float(losses[tried] / SLOPE + (math.log(step_s(tried.interval)) if name == "interval" else 0.0))

    ladders = {"rate": LADDERS["rate"]}
    if system == DILOCO:
        ladders = LADDERS | {"interval": tuple(value for value in LADDERS["interval"] if size.steps % value == 0)}
    before = None
    while tuning != before:
        before = tuning
        for name, ladder in ladders.items():
            tuning = replace(tuning, **{name: best_rung(ladder, getattr(tuning, name), functools.partial(cost, name))})
    results.write(
        tuning_name(system, scenario),
        tuning=asdict(tuning),
        at_end=[name for name, ladder in ladders.items() if getattr(tuning, name) in (ladder[0], ladder[-1])],
        trials=[{"tuning": asdict(tried), "loss": loss} for tried, loss in losses.items()],
    )
