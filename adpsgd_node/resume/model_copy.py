"""Recognize a copy of the model's weights in a value of the script, by the shapes of its tensors."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from itertools import islice
from typing import Any

import torch

MAX_OBJECTS, MAX_ITEMS = 20_000, 500
"""Most objects that are searched for a weight in one value, and most items of each container among them."""


def weight_shapes(model: torch.nn.Module) -> set[tuple[int, ...]]:
    """Return the shapes by which `has_weight` recognizes a copy of this model."""
    return shapes_of(model.parameters())


def shapes_of(weights: Iterable[torch.Tensor]) -> set[tuple[int, ...]]:
    """Like `weight_shapes`, for some of a model's parameters."""
    shapes = {tuple(weight.shape) for weight in weights if not torch.nn.parameter.is_lazy(weight)}
    return {shape for shape in shapes if len(shape) > 1} or shapes  # any list may be as long as a bias


def has_weight(content: object, shapes: Collection[tuple[int, ...]]) -> bool:
    """Return whether `content` has a tensor of one of these shapes, outside the state of an optimizer."""
    found: list[Any] = [content]
    for item in found:  # the list grows meanwhile, so this searches level by level
        if isinstance(item, torch.Tensor):
            shape = None if item.is_nested or torch.nn.parameter.is_lazy(item) else item.shape
        elif type(item).__name__ == "TensorSpec":  # safetensors describes a tensor so, or in earlier versions by a dict
            shape = item.shape
        else:
            shape = item.get("shape") if type(item) is dict else None
        if isinstance(shape, list | tuple) and all(type(size) is int for size in shape) and tuple(shape) in shapes:
            return True
        if isinstance(item, torch.nn.Module):
            inner: Any = item.parameters()
        elif isinstance(item, list | tuple):
            inner = item
        else:
            fields: Mapping[Any, Any] = item if isinstance(item, dict) else getattr(item, "__dict__", {})
            inner = () if "param_groups" in fields else fields.values()
        found += islice(inner, min(MAX_ITEMS, MAX_OBJECTS - len(found)))
    return False
