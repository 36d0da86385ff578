"""Bracket the settings of a system, with runs of DDP's length and a seed that no table has."""

from __future__ import annotations

import functools
import math
from dataclasses import replace

from time_to_loss.plan import DILOCO, EQUAL, OURS, Job, Size, Tuning, bracketed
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


def tune(system: str, scenario: str, size: Size) -> Tuning:
    """Return settings of which none is better one rung higher or lower. Only DiLoCo's depend on the scenario."""

    @functools.cache
    def step_s(interval: int) -> float:
        steps, timed = max(interval, TIMED_STEPS), replace(tuning, interval=interval)
        job = Job(system=system, scenario=scenario, seed=SEED, steps=steps, size=size, tuning=timed)
        return float(run(job)["seconds"] / steps)

    def cost(name: str, value: float) -> float:
        """Return the logarithm of the time to a loss, but for a constant."""
        tried = replace(tuning, **{name: value})
        return _loss(system, size, tried) / SLOPE + (math.log(step_s(tried.interval)) if name == "interval" else 0.0)

    tuning, before = bracketed(system, scenario), None
    while tuning != before:
        before = tuning
        for name in LADDERS if system == DILOCO else ["rate"]:
            best = best_rung(LADDERS[name], getattr(tuning, name), functools.partial(cost, name))
            tuning = replace(tuning, **{name: best})
    return tuning


@functools.cache
def _loss(system: str, size: Size, tuning: Tuning) -> float:
    # The loss of a system whose hosts wait for each other depends on neither padding nor network.
    used = size if system == OURS else replace(size, step_s=0.0)
    return float(run(Job(system=system, scenario=EQUAL, seed=SEED, steps=size.steps, size=used, tuning=tuning))["loss"])
