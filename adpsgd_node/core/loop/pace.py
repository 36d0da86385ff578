"""Decide which of a script's steps and micro-batches are dry, so that its position follows the run's progress.

A script's *position* is the training that one machine would have done after the same iterations. A node that is level
with the run trains its next step. One that is behind makes dry steps, which take next to no time.
"""

from __future__ import annotations

import enum
from collections.abc import Sequence
from random import Random

LEAST_SPREAD = 5
"""Least number of steps by which a script may be behind the run and still train."""
FAR_SPREADS = 4
"""A script that is behind by so many times the spread has another learning rate than the run, and must not train."""
ALLOWED_LEAD = 2.0
"""Steps by which a script may seem ahead of the run without larger parts, as news of other nodes comes late."""


class Turn(enum.IntEnum):
    """What a node does in one step of its script."""

    DRY = 0
    IDLE = 1
    """The step is computed, as nothing can be repeated yet, but it changes nothing."""
    REAL = 2


def spread_of(nodes: int) -> int:
    """Return the most steps by which a script that trains may be behind the run."""
    return max(LEAST_SPREAD, nodes)


def choose_turn(behind: float, nodes: int, draw: float, *, can_repeat: bool = True) -> Turn:
    """Return what a node does in its next step.

    Each place between the script's position and the run's progress is equally likely to be the next real step. In a
    fixed rhythm, work that a script does in every second step could fall on dry steps only.

    behind: the steps by which the script is behind the run.
    draw: a random number from 0 to 1. With 1, a step is real only if the script is level with the run.
    can_repeat: whether the step may be dry.
    """
    steps = int(behind)
    if steps < 1:
        return Turn.REAL
    if not can_repeat:
        return Turn.IDLE if steps > FAR_SPREADS * spread_of(nodes) else Turn.REAL
    return Turn.REAL if steps <= spread_of(nodes) and draw * (steps + 1) < 1 else Turn.DRY


def choose_part(wanted: int, whole: int, lead: float, steps_left: float) -> int:
    """Return how many of a step's `whole` micro-batches are real.

    A plain loop has only the steps of one machine, so the run must keep up with the script. If the part that the daemon
    wants is too small for that, the script gets ahead, and each step of its lead adds a micro-batch.

    lead: the steps by which the script is ahead of the run.
    steps_left: the steps that the script has left to make up for that.
    """
    allowed = min(ALLOWED_LEAD, steps_left - 1)
    return min(whole, wanted + max(0, int(lead - allowed)))


def draw_weights(part: int, whole: int, dice: Random, *, first: int = 0, needs_last: bool = False) -> Sequence[float]:
    """Return the weight of each micro-batch of a divided step; 0 for a dry one.

    A real micro-batch has the inverse of its chance to be real as its weight. So the mean gradient is that of the whole
    step, however the script weights its micro-batches.

    first: the micro-batches at the start that must be real. The real ones are then not drawn, but lie in a row.
    needs_last: whether the last one must be real, as ranks exchange their gradients in its backward pass.
    """
    if first and needs_last:
        return [1.0] * whole
    if needs_last:
        return [*draw_weights(max(1, part - 1), whole - 1, dice), 1.0]
    part = min(whole, max(part, first))
    real = range(part) if first else dice.sample(range(whole), part)
    weights = [0.0] * whole
    for place in real:
        weights[place] = whole / part
    return weights
