"""Find the length of the schedule that ends at a given loss, and the best value of a setting.

The learning rate falls to its end with the schedule, so the moment at which a long run passes a loss says little about
a run that was planned to end there. So whole runs of several lengths are trained. Between two lengths, the logarithms
of steps, seconds and bytes are taken to be linear in the loss. A run that ends near the loss is corrected by `SLOPE`.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

Run = Mapping[str, Any]

SLOPE = 0.16
"""By how much the loss falls if the length grows by the factor e: that of one machine from 4,096 to 5,120 steps."""
TOLERANCE = 0.006
"""A run that ends so near the loss needs no second one: the correction is 4 % at most."""
LARGEST_FACTOR = 2.0
"""Between the lengths of two runs that follow each other."""
SCALED = ("steps", "seconds", "sent_bytes", "samples")
"""The figures of a run that grow with its length."""


@dataclass(frozen=True, slots=True)
class Estimate:
    """The run that would end at the loss."""

    steps: float
    seconds: float
    sent_bytes: float
    samples: float
    loss: float
    bound: str = ""
    """`>` if no run has reached the loss, `<` if all have passed it: the figures are then those of the nearest one."""

    @classmethod
    def of(cls, run: Run, bound: str = "") -> Estimate:
        """Return the figures of a run as they are."""
        return cls(*(run[key] for key in SCALED), run["loss"], bound)


def search(
    train: Callable[[int], Run], steps: int, target: float, *, multiple: int, most_runs: int, most_steps: int
) -> list[Run]:
    """Train schedules, the first of `steps`, until the loss `target` lies between those of two, or is that of one.

    The search also ends with a run that was stopped at its time limit, or that misses the loss even with `most_steps`.
    """
    runs = [train(steps)]
    while len(runs) < most_runs and estimate(runs, target).bound and not runs[-1]["stopped"]:
        steps = min(next_steps(runs[-1], target, multiple), multiple_near(most_steps, multiple))
        if any(run["steps"] == steps for run in runs):
            break
        runs.append(train(steps))
    return runs


def multiple_near(steps: float, multiple: int) -> int:
    """Return the positive multiple that is nearest to `steps`."""
    return multiple * max(1, round(steps / multiple))


def estimate(runs: Sequence[Run], target: float) -> Estimate:
    """Return the figures at the loss `target`."""
    above = min((run for run in runs if target < run["loss"] < math.inf), key=lambda run: run["loss"], default=None)
    below = max((run for run in runs if run["loss"] < target), key=lambda run: run["loss"], default=None)
    if above is not None and below is not None:
        part = (above["loss"] - target) / (above["loss"] - below["loss"])
        return Estimate(*(above[key] ** (1 - part) * below[key] ** part for key in SCALED), target)
    nearest = min(runs, key=lambda run: abs(run["loss"] - target))
    if abs(nearest["loss"] - target) <= TOLERANCE:
        return Estimate(*(nearest[key] * math.exp((nearest["loss"] - target) / SLOPE) for key in SCALED), target)
    return Estimate.of(nearest, ">" if below is None else "<")


def stretched(timed: Run, needed: Estimate) -> Estimate:
    """Return the figures of a timed run if it had the length of `needed`.

    The loss of hosts that wait for each other does not depend on time, and their time grows in proportion to the
    steps. So one timed run is enough for them.
    """
    if timed["stopped"]:
        return Estimate.of(timed, ">")
    return Estimate(*(timed[key] * needed.steps / timed["steps"] for key in SCALED), needed.loss, needed.bound)


def next_steps(last: Run, target: float, multiple: int) -> int:
    """Return the length to try after a run that has missed the loss: another `multiple` than its own."""
    longer = last["loss"] > target
    factor = math.exp(min(math.log(LARGEST_FACTOR), abs(last["loss"] - target) / SLOPE))
    if longer:
        return multiple * math.ceil(last["steps"] * factor / multiple)
    return multiple * max(1, math.floor(last["steps"] / factor / multiple))


def best_rung(ladder: Sequence[float], start: float, cost: Callable[[float], float]) -> float:
    """Go from `start` to a value of the ladder whose neighbors both cost more, or to an end of it."""
    cost_of = functools.cache(lambda rung: cost(ladder[rung]))
    best = ladder.index(start)
    for direction in (1, -1):
        while 0 <= best + direction < len(ladder) and cost_of(best) > cost_of(best + direction):
            best += direction
    return ladder[best]
