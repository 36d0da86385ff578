"""Offer the accumulation of a Trainer of Lightning to the run, unless its steps must stay whole."""

from __future__ import annotations

from typing import Any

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


def offer_division(trainer: Any, loop: Loop, *, fetches_itself: bool) -> None:
    """fetches_itself: whether `training_step` takes its batches from a `dataloader_iter`."""
    division = loop.division
    if callbacks_of(trainer, "GradientAccumulationScheduler"):
        division.decline("a GradientAccumulationScheduler changes the number of micro-batches")
    elif division.is_on and trainer.accumulate_grad_batches > 1:
        if trainer.strategy.handles_gradient_accumulation:
            division.decline(f"{type(trainer.strategy).__name__} counts the micro-batches itself")
        elif fetches_itself:
            division.decline("training_step takes its batches from a dataloader_iter")
        elif change := change_of_gradient([trainer.lightning_module, *trainer.callbacks], _HOOKS):
            division.decline(change)
        else:
            division.offer(int(trainer.accumulate_grad_batches), has_fixed_steps=True)
