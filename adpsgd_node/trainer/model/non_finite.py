"""Reset the state that NaN or infinite gradients have left in an optimizer, which would ruin any weights again."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

import torch
from torch.optim import Optimizer

from adpsgd_node.trainer.model.copies import known_copies
from adpsgd_node.trainer.tensors.sharded import local_part


def reset_non_finite_state(optimizer: Optimizer) -> None:
    """Restart the state of each parameter for which any of it is not finite. Waits for the device.

    Call it when the weights are finite again. The state of other parameters stays.
    """
    for one in (optimizer, *(inner for inner in vars(optimizer).values() if isinstance(inner, Optimizer))):
        for weight, state in list(one.state.items()):
            if not isinstance(weight, torch.Tensor) or _is_finite(state):
                continue
            if isinstance(state, dict) and all(map(_is_simple, state.values())):
                _restart(state, weight, known_copies(optimizer))
            else:  # such as the history of L-BFGS, or quantized moments: the optimizer creates them again
                del one.state[weight]
        for group in one.param_groups:  # optimizers that choose their own rate, such as Prodigy, keep sums there
            for name in group.keys() & one.defaults.keys():
                if isinstance(group[name], float) and math.isnan(group[name]):
                    group[name] = one.defaults[name]


def _restart(state: dict[str, Any], weight: torch.Tensor, copies: list[str]) -> None:
    """Set one parameter's state to that before its first step. copies: the names of copies of the weights.

    Tensors are changed in place, as some optimizers create them only in `__init__`, and a compiled step refers to them.
    """
    for name, value in state.items():
        # Finite moments and the count of steps go, too. With a second moment of 0, Adam would otherwise make steps
        # that are several times too large.
        is_moment = isinstance(value, torch.Tensor) and value.is_floating_point() and value.shape == weight.shape
        if not (is_moment or name == "step" or not _is_finite(value)):
            continue
        if not isinstance(value, torch.Tensor):
            state[name] = type(value)(0)
        elif name in copies and is_moment:
            local_part(value).copy_(local_part(weight))
        else:
            local_part(value).zero_()


def _is_simple(value: Any) -> bool:
    """Return whether a value is a number, None, or a tensor of no special class."""
    if isinstance(value, torch.Tensor):
        return type(local_part(value)) is torch.Tensor
    return value is None or isinstance(value, int | float)


def _is_finite(value: Any) -> bool:
    """Return whether all numbers in a value are finite, including those in nested lists and dictionaries."""
    if isinstance(value, torch.Tensor):
        part = local_part(value)
        if type(part) is not torch.Tensor and hasattr(part, "__tensor_flatten__"):  # quantized: codes and their scales
            return _is_finite([getattr(part, name) for name in part.__tensor_flatten__()[0]])
        if not part.is_floating_point() and not part.is_complex():
            return True
        part = part.coalesce().values() if part.is_sparse else part
        return bool((part.float() if part.itemsize == 1 else part).isfinite().all())  # float8 lacks `isfinite`
    if isinstance(value, Mapping):
        return all(map(_is_finite, value.values()))
    if isinstance(value, list | tuple):
        return all(map(_is_finite, value))
    return not isinstance(value, float) or math.isfinite(value)
