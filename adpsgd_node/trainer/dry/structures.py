"""Copy and compare the nested values that batches and the arguments and results of calls consist of."""

from __future__ import annotations

import copy
import dataclasses
import enum
from collections.abc import Callable
from types import ModuleType, SimpleNamespace
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset

MAX_DEPTH = 8
"""Levels of containers and objects that are searched for tensors. A cycle ends there, too."""

_PLAIN = frozenset({type(None), bool, int, float, complex, str, bytes, torch.dtype, torch.device, torch.Size, range})
_CONTAINERS = (tuple, list, dict)
_SHARED = (nn.Module, nn.Parameter, type, ModuleType, enum.Enum, Dataset, DataLoader, torch.optim.Optimizer)
"""What a value only refers to. Such an object is never copied, and equals only itself."""


def mapped(value: Any, convert: Callable[[Any], Any], leaf: type = Tensor, depth: int = 0) -> Any:
    """Return a copy of a nested value in which `convert` has replaced each instance of `leaf`."""
    kind = type(value)
    if kind is leaf:
        return convert(value)
    if kind in (list, tuple) and depth <= MAX_DEPTH:
        return kind([item if type(item) in _PLAIN else mapped(item, convert, leaf, depth + 1) for item in value])
    if kind in _PLAIN or isinstance(value, _SHARED):
        return value
    if isinstance(value, leaf):
        return convert(value)
    if isinstance(value, np.ndarray):
        return value.copy()
    if depth > MAX_DEPTH or isinstance(value, Tensor):
        return value
    if isinstance(value, tuple | list):
        items = [item if type(item) in _PLAIN else mapped(item, convert, leaf, depth + 1) for item in value]
        return _like(value, items)
    if kind is dict:
        return {key: mapped(item, convert, leaf, depth + 1) for key, item in value.items()}
    if isinstance(value, dict):  # such as the outputs of Transformers, which keep each item as an attribute, too
        other = copy.copy(value)
        for key in list(value.keys()):
            other[key] = mapped(value[key], convert, leaf, depth + 1)
        return other
    if not _has_fields(value):
        return value
    other = copy.copy(value)
    vars(other).update({name: mapped(item, convert, leaf, depth + 1) for name, item in vars(value).items()})
    return other


def _like(sequence: Any, items: list[Any]) -> Any:
    kind = type(sequence)
    if isinstance(sequence, list):
        other = copy.copy(sequence)
        other[:] = items
        return other
    return kind(*items) if hasattr(sequence, "_fields") else kind(items)


def outline(value: Any, tensors: list[Any], depth: int = 0) -> Any:
    """Return what `==` can compare of a nested value, and append its tensors to a list."""
    kind = type(value)
    if kind is Tensor:
        tensors.append(value)
        return Tensor
    if kind in _PLAIN:
        return value
    if kind not in _CONTAINERS and isinstance(value, _SHARED):
        return _Identity(value)
    if isinstance(value, Tensor):
        tensors.append(value)
        return Tensor
    if isinstance(value, np.ndarray | np.generic):
        return value.dtype, value.shape, value.tobytes()
    if depth > MAX_DEPTH:
        return id(value)
    if isinstance(value, tuple | list):
        return [item if type(item) in _PLAIN else outline(item, tensors, depth + 1) for item in value]
    if isinstance(value, dict):
        return {key: outline(item, tensors, depth + 1) for key, item in value.items()}
    return (kind, outline(vars(value), tensors, depth + 1)) if _has_fields(value) else _Identity(value)


def tensors_in(value: Any) -> list[Any]:
    """Return the tensors in a nested value, without parameters."""
    tensors: list[Any] = []
    outline(value, tensors)
    return tensors


def has_numbers(result: Any) -> bool:
    """Return whether a model's result has computed values that are no tensors. These cannot be deferred."""
    if isinstance(result, dict):
        return any(map(has_numbers, result.values()))
    if isinstance(result, tuple | list):
        return any(map(has_numbers, result))
    if dataclasses.is_dataclass(result) or isinstance(result, SimpleNamespace):
        return not hasattr(result, "__dict__") or has_numbers(vars(result))
    return isinstance(result, int | float | str | np.ndarray | np.generic)


def _has_fields(value: Any) -> bool:
    """Return whether an object is data with attributes. Some batches, such as PyG's, are callable as well."""
    return bool(getattr(value, "__dict__", None)) and (not callable(value) or hasattr(value, "__getitem__"))


class _Identity:
    """Equals only the same object. It keeps that object alive, so that no other one gets its address."""

    __slots__ = ("_value",)
    __hash__ = None  # type: ignore[assignment]

    def __init__(self, value: object) -> None:
        self._value = value

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _Identity) and self._value is other._value
