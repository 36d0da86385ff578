"""Find the iterations of a script without a loader. Each begins where the step or micro-batch before it ends."""

from __future__ import annotations

from collections.abc import Callable

from adpsgd_node.auto.pace.planner import Plan, Planner
from adpsgd_node.core.loop.pace import Turn
from adpsgd_node.trainer.dry.calls import Site


class StepCadence:
    """Begins the iterations of one such script; see `Listener` in `trainer/dry/iterations.py`."""

    ahead = 0
    """The samples that the script has fetched beyond its last step, as far as is known."""

    def __init__(self, planner: Planner, step_was_skipped: Callable[[], None]) -> None:
        self._planner = planner
        self._accumulation = planner.accumulation
        self._plan = Plan(Turn.REAL)
        self.step_was_skipped = step_was_skipped

    def before_first_call(self) -> None:
        pass

    def before_backward(self) -> None:
        self._accumulation.before_backward()

    def after_backward(self, calls: tuple[Site, ...]) -> None:
        accumulation = self._accumulation
        accumulation.after_backward(calls)
        if accumulation.backwards < accumulation.whole:
            self._planner.begin_iteration(self._plan, self._plan.weight(accumulation.backwards))

    def step_ended(self) -> None:
        self._accumulation.step_ended(None)

    def begin_next_step(self) -> None:
        plan = self._plan = self._planner.plan()
        self._planner.begin_step(plan)
        self._planner.begin_iteration(plan, plan.weight(0))

    def node_finished(self) -> None:
        pass
