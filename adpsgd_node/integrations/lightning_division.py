"""Divide the steps of a Trainer of Lightning: the optimizer steps after this node's part of the micro-batches.

Lightning clears the gradients at a step's first index, and steps at its last. So a divided step has these two, and the
index jumps over the micro-batches that other nodes compute. Lightning divides each loss as for a whole step, and the
backward pass gets the weight that makes up for the rest (`trainer/weighted_backward.py`).
"""

from __future__ import annotations

from typing import Any

from adpsgd_node.integrations.divided import BACKWARD_ONLY, StepCheck
from adpsgd_node.integrations.lightning_package import callbacks_of
from adpsgd_node.source.gradient_hooks import change_of_gradient
from adpsgd_node.trainer.loop import Loop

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
    """Chooses the part of each real step of one Trainer."""

    def __init__(self, trainer: Any, loop: Loop) -> None:
        """Offer the Trainer's accumulation to the run."""
        self._trainer = trainer
        self._division = loop.division
        self.check = StepCheck(loop)
        loop.division.offer(trainer.accumulate_grad_batches)

    def next_part(self) -> int:
        """Begin a step, and return how many micro-batches the node computes of a whole one."""
        whole = int(self._trainer.accumulate_grad_batches)
        if self._division.whole not in (0, whole):
            self._division.decline("the script changes accumulate_grad_batches while it trains")
        return self.check.next_part() or whole


def divide_fit(trainer: Any, loop: Loop, *, fetches_itself: bool) -> DividedFit | None:
    """Divide a Trainer's steps if it accumulates gradients and the run divides; else return None.

    fetches_itself: whether `training_step` takes its batches from a `dataloader_iter`.
    """
    if callbacks_of(trainer, "GradientAccumulationScheduler"):
        loop.division.decline("a GradientAccumulationScheduler changes the number of micro-batches")
    elif loop.division.is_on and trainer.accumulate_grad_batches > 1:
        if loop.way.is_backward_only:
            loop.division.decline(BACKWARD_ONLY)
        elif trainer.strategy.handles_gradient_accumulation:
            loop.division.decline(f"{type(trainer.strategy).__name__} counts the micro-batches itself")
        elif fetches_itself:
            loop.division.decline("training_step takes its batches from a dataloader_iter")
        elif change := change_of_gradient([trainer.lightning_module, *trainer.callbacks], _HOOKS):
            loop.division.decline(change)
        else:
            return DividedFit(trainer, loop)
    return None
