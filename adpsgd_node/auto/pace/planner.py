"""Plan each step of a plain loop: whether it is real, and which of its micro-batches are."""

from __future__ import annotations

import math
import random
from collections.abc import Sequence
from typing import NamedTuple

from adpsgd_node.auto.pace.accumulation import Accumulation
from adpsgd_node.auto.pace.position import Position
from adpsgd_node.core.loop.pace import MicroBatchDraw, Turn, choose_part
from adpsgd_node.trainer.dry.iterations import ITERATIONS
from adpsgd_node.trainer.loop import Loop
from adpsgd_node.trainer.pacer import Pacer
from adpsgd_node.trainer.shared_steps import SharedSteps


class Plan(NamedTuple):
    """What a node does in one step."""

    turn: Turn
    position: float = 0.0
    """The script's position before the step."""
    weights: Sequence[float] = ()
    """The weight of each micro-batch of a divided step; empty for a whole one."""
    is_of_lanes: bool = False
    """Whether `SharedSteps` has chosen the real iterations."""

    def weight(self, place: int) -> float:
        """Return the weight of the step's iteration with this index."""
        if self.turn is Turn.DRY:
            return 0.0
        return self.weights[place % len(self.weights)] if self.weights else 1.0


DRY_STEP = Plan(Turn.DRY)


def _plan_of_lanes(real: list[bool], position: float, *, can_repeat: bool) -> Plan:
    if not (count := sum(real)):
        return Plan(Turn.DRY if can_repeat else Turn.IDLE, position, is_of_lanes=True)
    weights = [is_real * len(real) / count for is_real in real] if count < len(real) else []
    return Plan(Turn.REAL, position, weights, is_of_lanes=True)


class Planner:
    """Plans the steps of one script. All its ranks make the same calls, and get the same plans."""

    def __init__(self, loop: Loop, pacer: Pacer) -> None:
        self.position = Position(loop.steps)
        self.accumulation = Accumulation(loop)
        self.trains_alone = False
        """Whether the latest plan is a whole, real step of a run's only node. No dry step is then to be expected."""
        self.step_weight = 1.0
        """A further factor for the iterations of the present step, if that step lacks some of its batches."""
        self.has_same_batches = loop.way.is_backward_only
        """Whether all nodes have the same batch in the same iteration, so that they share out the steps by lanes."""
        self._shared = SharedSteps(loop)
        self._loop = loop
        self._pacer = pacer
        self._draw = MicroBatchDraw(random.Random(loop.host.seed))
        self._fraction = 0.5
        """The fraction of a micro-batch that rounding has left over for the next step."""

    def plan(self, *, end: float = 0, can_repeat: bool = True, may_divide: bool = True, first: int = 0) -> Plan:
        """Plan the step that begins at the present position.

        end, can_repeat: see `Pacer.turn`.
        first: the micro-batches at the step's start that must be real.
        """
        loop, position = self._loop, self.position.samples
        turn = self._pacer.turn(position, end=end, can_repeat=can_repeat)
        whole = loop.division.whole
        self.trains_alone = (
            loop.rank.count == 1 and not self._pacer.remembers
        )  # ranks hear of others at different times
        if self.has_same_batches:
            real = self._shared.choose(self.position.steps, position, may_divide=may_divide and can_repeat)
            if real is not None:
                self.trains_alone = False
                return _plan_of_lanes(real, position, can_repeat=can_repeat)
        if turn is not Turn.REAL or not whole or self.has_same_batches or not may_divide:
            return Plan(turn, position)
        part = loop.on_all_ranks(lambda: self._part(position))
        if part >= whole:
            return Plan(turn, position)
        self.trains_alone = False
        return Plan(turn, position, self._draw.weights(part, whole, first=first, needs_last=loop.rank.count > 1))

    def _part(self, position: float) -> int:
        loop, division = self._loop, self._loop.division
        if not loop.stops_alone:  # with allreduce, all nodes must choose alike
            return division.wanted()
        run, step = loop.run(), loop.steps.samples_at(1)
        steps_left = (run.target - position) / step if run.target else math.inf
        # Extra samples that the nodes still owe are left out. That guess is up to a step for each node too high.
        mean = choose_part(division.wanted_mean(), division.whole, (position - run.progress) / step, steps_left)
        part, self._fraction = divmod(mean + self._fraction, 1)
        return int(part)

    def begin_step(self, plan: Plan) -> None:
        """Prepare the node for a step whose first iteration begins."""
        loop, steps = self._loop, self._loop.steps
        if plan.turn is Turn.DRY:
            return
        if plan.turn is Turn.IDLE:
            loop.skip_step(catching_up=not steps.made)
        whole = loop.division.whole
        part = sum(map(bool, plan.weights)) if whole and len(plan.weights) == whole else whole
        if whole:
            loop.division.next_step(part)
        if self.trains_alone:  # it has no extra samples
            return
        if plan.is_of_lanes:
            self._shared.limit_extra_samples()
            return
        # Extra samples must not leave the run behind the script, which cannot make further steps. A script that
        # divides its steps takes larger parts instead.
        least = plan.position + steps.samples_at(1)
        if part < whole:
            least = min(least, loop.run().progress - loop.run().unearned)
        steps.least = int(least)

    def begin_iteration(self, plan: Plan, weight: float) -> None:
        ITERATIONS.begin(weight * self.step_weight, remembers=self._pacer.remembers or bool(plan.weights))
        self.accumulation.iteration_began()
