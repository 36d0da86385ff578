"""Join the run for the Trainer of an unchanged script, and help its callback decide when to finish the node.

Usually, `--auto` lets the nodes agree on their final model before the last evaluation and checkpoint. But another
callback may replace the weights when training ends, for example by their moving average. The nodes must then agree
later, or else the run's model would lack the average. `keeps_weights` recognizes such callbacks.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

import torch
from torch import nn

from adpsgd_node.auto.choice import choose, join_with
from adpsgd_node.auto.lost_features import LOST
from adpsgd_node.auto.plain_loop import WATCH
from adpsgd_node.trainer.node import Node
from adpsgd_node.trainer.reporting.unchanged_script import callback_lines, mark_unchanged

_MAX_DEPTH = 3
"""Levels of containers and objects inside a callback that are searched for a copy of the weights."""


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


def keeps_weights(callbacks: Iterable[Any], model: nn.Module) -> bool:
    """Return whether one of the callbacks seems to keep a copy of the model's weights.

    The sign of a copy is a tensor with the shape of the model's largest trained parameter.
    """
    largest = max((one for one in model.parameters() if one.requires_grad), key=torch.numel, default=None)
    return largest is not None and any(_has_copy(callback, largest, _MAX_DEPTH) for callback in callbacks)


def _has_copy(holder: Any, weight: torch.Tensor, depth: int) -> bool:
    """Return whether `holder` is, or contains within `depth` levels, another tensor with the shape of `weight`."""
    if isinstance(holder, torch.Tensor):
        return holder is not weight and holder.shape == weight.shape
    if isinstance(holder, nn.Module):
        return any(_has_copy(one, weight, 0) for one in (*holder.parameters(), *holder.buffers()))
    if not depth:
        return False
    if not isinstance(holder, list | tuple):
        holder = (holder if isinstance(holder, Mapping) else getattr(holder, "__dict__", {})).values()
    return any(_has_copy(inner, weight, depth - 1) for inner in holder)
