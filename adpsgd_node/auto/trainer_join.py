"""Join the run for the Trainer of an unchanged script."""

from __future__ import annotations

from typing import Any

from torch import nn

from adpsgd_node.auto.choice import choose, join_with
from adpsgd_node.auto.lost_features import LOST
from adpsgd_node.auto.plain_loop import WATCH
from adpsgd_node.trainer.node import Node
from adpsgd_node.trainer.reporting.unchanged_script import callback_lines, mark_unchanged


def join_trainer(framework: str, model: nn.Module, optimizers: list[Any], loader: Any, options: dict[str, Any]) -> Node:
    """Join with all that the optimizers train: the Trainer's model, and other parameters such as those of a loss.

    framework: "transformers" or "lightning".
    options: the callback's own arguments of `join`.
    """
    mark_unchanged(callback_lines(framework))
    choice = choose(optimizers, model)
    LOST.check()
    subject = WATCH.describe(choice.model, optimizers, loader)
    node, joined = join_with(choice, optimizers, loader, model, **options)
    WATCH.framework_joined(node, joined, optimizers, subject)
    return node
