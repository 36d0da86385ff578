"""Divide the steps of a Trainer of Lightning: the optimizer steps after this node's part of the micro-batches.

Lightning divides each loss as for a whole step, and the backward pass gets the weight that makes up for the rest
(`trainer/weighted_backward.py`).
"""

from __future__ import annotations

from typing import Any

from adpsgd_node.integrations.divided import Accumulation, StepCheck, StepLimit
from adpsgd_node.integrations.lightning_package import callbacks_of
from adpsgd_node.source.gradient_hooks import change_of_gradient
from adpsgd_node.system.library_names import first_lacking
from adpsgd_node.system.patches import Patch
from adpsgd_node.trainer.loop import Loop
from adpsgd_node.trainer.rate.override import give_back_type, override, plain_type
from adpsgd_node.trainer.weighted_backward import backward_weight

_INTERNALS = (
    "_skip_backward",
    "epoch_loop._batches_that_stepped",
    "epoch_loop.automatic_optimization.run",
    "epoch_loop.automatic_optimization.optim_progress.optimizer.step.total.ready",
    "epoch_loop.automatic_optimization.optim_progress.optimizer.step.current.completed",
)
"""What dividing needs of a Trainer's `fit_loop`."""
_HOOKS = (
    "training_step",
    "backward",
    "on_after_backward",
    "on_before_optimizer_step",
    "configure_gradient_clipping",
    "optimizer_step",
)
"""The methods of a module or callback that may change the gradient before the optimizer uses it."""


class DividedFit:
    """Wraps the automatic optimization of one Trainer. Until a step is divided, it changes nothing."""

    def __init__(self, trainer: Any, loop: Loop) -> None:
        """Offer the Trainer's accumulation to the run."""
        self._trainer, self._loop = trainer, loop
        self._optimization = trainer.fit_loop.epoch_loop.automatic_optimization
        self._check = StepCheck(loop)
        self._limit = StepLimit(loop, trainer.global_step)
        self._begins_step, self._was_divided = True, False
        self._weight = 1.0
        override(self._optimization, Patch.DIVIDING_TRAINER, run=self._run)
        loop.division.offer(trainer.accumulate_grad_batches, any_part=True)

    def close(self) -> None:
        """Give the Trainer its own optimization and number back."""
        give_back_type(self._optimization)
        self._trainer.accumulate_grad_batches = int(self._trainer.accumulate_grad_batches)

    def _run(self, optimizer: Any, index: int, *given: Any) -> Any:
        """Train on the micro-batch with this index in the epoch."""
        trainer, run = self._trainer, plain_type(self._optimization).run
        if self._begins_step or not index:
            self._begin_step(index)
        self._check.before_micro_batch()
        before, weight = trainer.global_step, self._weight
        if weight == 1:
            outputs = run(self._optimization, optimizer, index, *given)
        else:
            with backward_weight(weight, trainer.optimizers):
                outputs = run(self._optimization, optimizer, index, *given)
        self._begins_step = trainer.global_step > before
        if self._begins_step and weight > 1 and not self._limit.allows(trainer.global_step):
            self._uncount()
        return outputs

    def _begin_step(self, index: int) -> None:
        trainer, division = self._trainer, self._loop.division
        whole = int(trainer.accumulate_grad_batches)
        if trainer.fit_loop._skip_backward:  # an epoch that only computes BatchNorm's statistics has no step
            return
        if division.whole not in (0, whole):
            division.decline("the script changes accumulate_grad_batches while it trains")
        part = self._check.next_part() or whole
        self._was_divided |= part < whole
        self._weight = whole / min(part, trainer.num_training_batches - index) if part < whole else 1.0
        if self._was_divided:
            trainer.accumulate_grad_batches = Accumulation.of(whole, first=index, part=part)

    def _uncount(self) -> None:
        """Subtract the last step from `global_step`. To callbacks, its last batch then looks like any micro-batch."""
        steps = self._optimization.optim_progress.optimizer.step
        for count in (steps.total, steps.current):
            count.ready -= 1
            count.completed -= 1
        self._trainer.fit_loop.epoch_loop._batches_that_stepped -= 1


def divide_fit(trainer: Any, loop: Loop) -> DividedFit | None:
    """Divide a Trainer's steps if it accumulates gradients and the run divides; else return None."""
    if callbacks_of(trainer, "GradientAccumulationScheduler"):
        loop.division.decline("a GradientAccumulationScheduler changes the number of micro-batches")
    elif loop.division.is_on and trainer.accumulate_grad_batches > 1:
        if trainer.strategy.handles_gradient_accumulation:
            loop.division.decline(f"{type(trainer.strategy).__name__} counts the micro-batches itself")
        elif lacking := first_lacking(trainer.fit_loop, *_INTERNALS):
            loop.division.decline(lacking)
        elif change := change_of_gradient([trainer.lightning_module, *trainer.callbacks], _HOOKS):
            loop.division.decline(change)
        else:
            return DividedFit(trainer, loop)
    return None
