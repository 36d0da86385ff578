"""Bracket the settings of a system, one after the other, with runs of DDP's length and a seed that no table has."""

from __future__ import annotations

import functools
import math
from dataclasses import asdict, replace
from typing import Any

from time_to_loss.plan import DILOCO, EQUAL, OURS, Job, Tuning
from time_to_loss.results import Results, tuning_name
from time_to_loss.run import run
from time_to_loss.search import SLOPE, best_rung

SEED = 1000
LADDERS = {
    "interval": (2, 5, 10, 20, 50, 100),
    "outer_rate": (0.25, 0.35, 0.5, 0.7, 1.0, 1.4),
    "rate": (1e-3, 1.4e-3, 2e-3, 2.8e-3, 4e-3, 5.6e-3, 8e-3, 11e-3, 16e-3, 22e-3, 32e-3),
}


def tune(system: str, scenario: str, results: Results) -> None:
    """Store the best settings of a system, with all trials. Rates are chosen by loss, the interval by time as well."""
    tuning, trials = results.tuning(system, scenario), []

    def trial(tried: Tuning, timed: bool) -> dict[str, Any]:
        # The loss of a system whose hosts wait for each other depends on neither padding nor network.
        known = [each for each in trials if each["tuning"] == asdict(tried) and (each["timed"] or not timed)]
        if not known:
            size, where = (results.size, scenario) if timed else (replace(results.size, step_s=0.0), EQUAL)
            job = Job(system=system, scenario=where, seed=SEED, steps=size.steps, size=size, tuning=tried)
            trials.append({"tuning": asdict(tried), "timed": timed, **run(job)})
        return (known or trials)[-1]

    def cost(name: str, value: float) -> float:
        """Return the logarithm of the time to a loss, but for a constant."""
        figures = trial(replace(tuning, **{name: value}), timed=system == OURS or name == "interval")
        return figures["loss"] / SLOPE + (math.log(figures["seconds"]) if name == "interval" else 0.0)

    at_end = []
    for name in LADDERS if system == DILOCO else ["rate"]:
        ladder = [value for value in LADDERS[name] if name != "interval" or results.size.steps % value == 0]
        best = best_rung(ladder, getattr(tuning, name), functools.partial(cost, name))
        tuning = replace(tuning, **{name: best})
        at_end += [name] if best in (ladder[0], ladder[-1]) else []
    results.write(tuning_name(system, scenario), tuning=asdict(tuning), at_end=at_end, trials=trials)
