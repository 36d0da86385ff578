"""Find the iterations of a script without a loader. Each begins where the step or micro-batch before it ends."""

from __future__ import annotations

from collections.abc import Callable

from adpsgd_node.auto.pace.batch_order import BatchOrder
from adpsgd_node.auto.pace.plain_scheduler import PlainScheduler
from adpsgd_node.config import auto_options
from adpsgd_node.core.loop.pace import StepKind
from adpsgd_node.trainer.dry.calls import Site
from adpsgd_node.trainer.dry.drawn_generators import DrawnGenerators
from adpsgd_node.trainer.dry.iterations import ITERATIONS
from adpsgd_node.trainer.iteration_scheduler import Plan
from adpsgd_node.trainer.loop import Loop
from adpsgd_node.trainer.random_numbers.seeds import seed_of


class StepCadence:
    """Begins the iterations of one such script; see `Listener` in `trainer/dry/iterations.py`."""

    ahead = 0
    """The samples that the script has fetched beyond its last step, as far as is known."""

    def __init__(self, loop: Loop, scheduler: PlainScheduler, step_was_skipped: Callable[[], None]) -> None:
        self.step_was_skipped = step_was_skipped
        self._loop, self._scheduler = loop, scheduler
        self._accumulation = scheduler.accumulation
        self._plan = Plan(StepKind.REAL)
        # The script's generators must then give all nodes the same order.
        has_order = bool(auto_options().batches) or loop.way.is_backward_only
        self._generators = DrawnGenerators(seed_of(loop.host.seed, loop.progress().samples), are_needed=not has_order)
        self._order = BatchOrder(is_given=has_order)
        self._knows_order = False
        """Whether all ranks have heard what `_order` has found for good."""

    def before_first_call(self) -> None:
        pass

    def before_backward(self) -> None:
        self._accumulation.before_backward()

    def after_backward(self, calls: tuple[Site, ...]) -> None:
        accumulation = self._accumulation
        accumulation.after_backward(calls)
        if accumulation.backwards < accumulation.whole:
            self._end_iteration()
            self._begin_iteration(accumulation.backwards)

    def step_ended(self) -> None:
        whole = self._accumulation.whole
        self._accumulation.step_ended(None)
        self._end_iteration()
        # A micro-batch must not repeat a part of a whole step's draws: the script would draw the other parts again.
        if self._accumulation.whole != whole:
            ITERATIONS.begin(1.0, remembers=False)

    def begin_next_step(self) -> None:
        if not self._generators.are_known:
            ITERATIONS.pause()
            self._generators.step_ended()
        if not self._knows_order:
            order = self._order
            # Only the ranks' own inputs show the order, so rank 0 decides.
            is_known, is_fixed = divmod(self._loop.ranks.on_all(lambda: 2 * order.is_known + order.is_fixed), 2)
            self._knows_order, self._scheduler.has_same_batches = bool(is_known), bool(is_fixed)
        self._plan = self._scheduler.plan()
        self._scheduler.begin_step(self._plan)
        self._begin_iteration(0)

    def node_finished(self) -> None:
        pass

    def _begin_iteration(self, place: int) -> None:
        self._scheduler.begin_iteration(self._plan, self._plan.weight(place))
        if not (self._order.is_known or self._loop.rank.index) and (ITERATIONS.is_dry or self._loop.nodes() > 1):
            ITERATIONS.watch_calls = self._order.note_call

    def _end_iteration(self) -> None:
        if not self._order.is_known:
            ITERATIONS.watch_calls = None
            self._order.iteration_ended(repeats_draws=ITERATIONS.is_dry and self._generators.are_known)
