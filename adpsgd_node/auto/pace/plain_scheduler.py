"""Schedule the iterations of a plain loop, whose position and accumulation the node has to find out."""

from __future__ import annotations

from adpsgd_node.auto.pace.accumulation import Accumulation
from adpsgd_node.auto.pace.position import Position
from adpsgd_node.trainer.iteration_scheduler import IterationScheduler, Plan
from adpsgd_node.trainer.loop import Loop


class PlainScheduler(IterationScheduler):
    def __init__(self, loop: Loop) -> None:
        super().__init__(loop)
        self.position = Position(loop.steps)
        self.accumulation = Accumulation(loop)
        self.step_weight = 1.0
        """A further factor for the iterations of the present step, if that step lacks some of its batches."""

    def plan(self, *, end: float = 0, can_repeat: bool = True, may_divide: bool = True, first: int = 0) -> Plan:
        """Plan the step that begins at the present position; see `plan_step`."""
        steps, samples = self.position.steps, self.position.samples
        return self.plan_step(steps, samples, end=end, can_repeat=can_repeat, may_divide=may_divide, first=first)

    def begin_iteration(self, plan: Plan, weight: float) -> None:
        super().begin_iteration(plan, weight * self.step_weight)
        self.accumulation.iteration_began()
