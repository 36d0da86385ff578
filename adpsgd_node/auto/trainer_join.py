"""Join the run for the Trainer of an unchanged script."""

from __future__ import annotations

from typing import Any

from torch import nn

from adpsgd_node.auto.script_watch import WATCH
from adpsgd_node.trainer.node import Node
from adpsgd_node.trainer.reporting.unchanged_script import callback_lines, mark_unchanged


def join_trainer(framework: str, model: nn.Module, optimizers: list[Any], loader: Any, options: dict[str, Any]) -> Node:
    """Join with all that the optimizers train: the Trainer's model, and other parameters such as those of a loss.

    Raises `UnsharedError` for a later training that the nodes do not share.

    framework: "transformers" or "lightning".
    options: the callback's own arguments of `join`.
    """
    mark_unchanged(callback_lines(framework))
    calls, round_of_loops = WATCH.trainer_call
    return WATCH.trainings.join(optimizers, loader, [calls], round_of_loops, model, **options).node
