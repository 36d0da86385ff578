"""Decide which of a script's steps and micro-batches are dry, so that its position follows the run's progress.

A script's *position* is the training that one machine would have done after the same iterations. A node that is level
with the run trains its next step. One that is behind makes dry steps, which take next to no time.
"""

from __future__ import annotations

import enum
from random import Random

LEAST_SPREAD = 5
"""Least number of steps by which a script may be behind the run and still train."""
FAR_SPREADS = 4
"""A script that is behind by so many times the spread has another learning rate than the run, and must not train."""
ALLOWED_LEAD = 2.0
"""Steps by which a script may seem ahead of the run without larger parts, as news of other nodes comes late."""
GROWTH_PER_LEAD = 0.25
"""Each further step of its lead adds so much to the script's parts."""
BLOCK_S = 0.05
"""Short steps are planned in blocks of at most this time. News of other nodes comes no sooner."""
BLOCK_SHARE = 0.02
"""The run advances by at most this part of its steps so far during a block, so that no schedule is much too late."""


class StepKind(enum.IntEnum):
    """What a node does in one step of its script."""

    DRY = 0
    NO_OP = 1
    """The step is computed, as nothing can be repeated yet, but it changes nothing."""
    REAL = 2


def spread_of(nodes: int) -> int:
    """Return the most steps by which a script that trains may be behind the run."""
    return max(LEAST_SPREAD, nodes)


def choose_kind(behind: float, nodes: int, draw: float, *, can_repeat: bool = True) -> StepKind:
    """Return what a node does in its next step.

    The next real step is a random point between the script's position and the run's progress, rounded to a step. So
    the two ends of the spread have half a chance each. In a fixed rhythm, work that a script does in every second
    step could fall on dry steps only.

    behind: the steps by which the script is behind the run.
    draw: a random number from 0 to 1. With 1, a step is real only if the script is level with the run.
    can_repeat: whether the step may be dry.
    """
    steps = int(behind)
    if steps < 1:
        return StepKind.REAL
    if nodes == 1:  # the script catches up after a restart, and then has each step of one machine
        return StepKind.DRY if can_repeat else StepKind.NO_OP
    if not can_repeat:
        return StepKind.NO_OP if steps > FAR_SPREADS * spread_of(nodes) else StepKind.REAL
    if steps > (spread := spread_of(nodes)):
        return StepKind.DRY
    chance = 0.5 / spread if steps == spread else 1 / (steps + 0.5)
    return StepKind.REAL if draw < chance else StepKind.DRY


def block_length(step_s: float, step: int, steps_left: float, nodes: int) -> int:
    """Return the most steps that may be planned at once.

    step_s: the time of a real step. step: the script's steps so far.
    steps_left: those that the run has left until the nodes wait for each other, as at the end of an epoch.
    """
    return max(1, int(min(BLOCK_S / step_s, BLOCK_SHARE * step / nodes, steps_left / (FAR_SPREADS * nodes))))


def choose_part(wanted: float, whole: int, lead: float, steps_left: float) -> float:
    """Return how many of a step's `whole` micro-batches should be real, as a mean.

    The daemon wants a part with which it expects the run to keep up with the script. If the script gets ahead all the
    same, as when a node has just died, larger parts let the run catch up.

    lead: the steps by which the script is ahead of the run.
    steps_left: the steps that the script has left to make up for that.
    """
    if lead > ALLOWED_LEAD + GROWTH_PER_LEAD * steps_left:  # the parts would grow too slowly
        return whole
    allowed = min(ALLOWED_LEAD, steps_left - 1)
    return min(whole, wanted * (1 + GROWTH_PER_LEAD * max(0.0, lead - allowed)))


class MicroBatchDraw:
    """Draws the real micro-batches of one script's divided steps.

    Each place in a step is equally likely to be real, and a real micro-batch has the inverse of its chance as its
    weight. So the mean gradient is that of the whole step, however the script weights its micro-batches.

    The places are dealt as from a shuffled deck, so all have had their turn before one is real again. If each place has
    a task of its own, independent draws would add much noise.
    """

    def __init__(self, dice: Random) -> None:
        self._dice = dice
        self._decks: dict[range, list[int]] = {}
        """What is left of the deck of some places. A pass's first step has other places to draw than the later ones."""

    def weights(self, part: int, whole: int, *, first: int = 0, needs_last: bool = False) -> list[float]:
        """Return the weight of each micro-batch of a step; 0 for a dry one.

        One that must be real stands only for itself, so a step may have more real micro-batches than `part`.

        first: the micro-batches at the start that must be real.
        needs_last: whether the last one must be real, as ranks exchange their gradients in its backward pass.
        """
        places = range(first, whole - needs_last)
        count = max(1, part - first - needs_last)
        if count >= len(places):
            return [1.0] * whole
        weights = [0.0 if place in places else 1.0 for place in range(whole)]
        for place in self._deal(places, count):
            weights[place] = len(places) / count
        return weights

    def _deal(self, places: range, count: int) -> list[int]:
        deck = self._decks.get(places, [])
        dealt, deck = deck[:count], deck[count:]
        if missing := count - len(dealt):
            fresh = self._dice.sample([place for place in places if place not in dealt], missing)
            deck = [place for place in places if place not in fresh]
            self._dice.shuffle(deck)
            dealt += fresh
        self._decks[places] = deck
        return dealt
