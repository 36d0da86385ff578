"""Recognize a Trainer's callback that may replace the weights when training ends, as by their moving average.

Usually, the nodes agree on their final model before the last evaluation and checkpoint. With such a callback they must
agree later, or else the run's model would lack the average.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

import torch
from torch import nn

_MAX_DEPTH = 3
"""Levels of containers and objects inside a callback that are searched for a copy of the weights."""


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
