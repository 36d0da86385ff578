"""Read the values that an object of the script holds, find those that have changed, and set them back."""

from __future__ import annotations

import contextlib
import inspect
import itertools
from collections import deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from types import CellType, FunctionType, MethodType, ModuleType
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader

from adpsgd_node.system.source_files import is_installed
from adpsgd_node.trainer.random_numbers.own_generators import OwnGenerator

MAX_DEPTH = 4
"""Levels of attributes and items that are read."""
MAX_ITEMS = 64
"""The items of a longer container are not read. Only its length shows a change."""
MAX_ELEMENTS = 1 << 22
"""The values of a larger array are not copied. Only its replacement shows."""
MAX_VALUES = 50_000

_NUMBERS = (bool, int, float, str, bytes, np.generic)
_SKIPPED = (nn.Module, nn.Parameter, Optimizer, DataLoader, type, ModuleType)
_OF_EACH_MODULE = frozenset(vars(nn.Module()))
_MISSING: Any = object()


@dataclass(slots=True)
class Value:
    """One value, and the place where it was read."""

    holder: Any
    """A dict, a list or the cell of a closure."""
    key: Any
    name: str
    value: Any
    content: Any = None
    """A copy of what the value has held, if the value can change in place."""

    def equals(self, other: Value) -> bool:
        if isinstance(self.value, _NUMBERS) and isinstance(other.value, _NUMBERS):
            return bool(self.value is other.value or self.value == other.value)
        if self.value is not other.value:
            return False
        if isinstance(self.content, Tensor):
            return self.content.shape == other.content.shape and not differences(self.content, other.content).any()
        if isinstance(self.content, np.ndarray):
            return bool(self.content.tobytes() == other.content.tobytes())
        if isinstance(self.content, list):
            return len(self.content) == len(other.content) and all(map(_is_same, self.content, other.content))
        return bool(self.content == other.content)

    @property
    def number(self) -> float | None:
        """The value as a number, also that of a tensor with one element or of an `itertools.count`; else None."""
        value = self.content if isinstance(self.content, Tensor | np.ndarray) else self.value
        if isinstance(value, itertools.count):
            return float(self.content.removeprefix("count(").rstrip(")").partition(",")[0])
        if isinstance(value, Tensor):
            return float(value) if value.numel() == 1 and not value.is_complex() else None
        return float(value) if isinstance(value, int | float | np.integer) and not isinstance(value, bool) else None

    def write(self) -> None:
        """Put the value back in its place, with its content."""
        value, content = self.value, self.content
        if isinstance(self.holder, CellType):
            self.holder.cell_contents = value
        elif value is _MISSING:
            self.holder.pop(self.key, None)
        elif isinstance(self.holder, dict) or (isinstance(self.holder, list) and self.key < len(self.holder)):
            self.holder[self.key] = value
        if isinstance(content, Tensor):
            if value.shape == content.shape:
                value.data.copy_(content)  # `data` hides the write from the graphs that have saved the tensor
            else:
                value.data = content.to(value.device, copy=True)
        elif isinstance(content, np.ndarray):
            value[...] = content
        elif isinstance(content, list):
            value.clear()
            value.extend(content)


class ObjectState:
    """The values that some objects hold at one moment."""

    def __init__(self, roots: Iterable[tuple[str, Any]], *, only_numbers: bool = False) -> None:
        """roots: the objects, each with a name. Other modules are not read. only_numbers: copy no larger array."""
        self._values: dict[tuple[int, Any], Value] = {}
        self._most_elements = 1 if only_numbers else MAX_ELEMENTS
        self.generators: list[OwnGenerator] = []
        """The random number generators among the values. Their draws are no change."""
        self._seen: set[int] = set()
        for name, root in roots:
            self._read(root, name, MAX_DEPTH)

    def changes(self, later: ObjectState) -> list[tuple[Value, Value]]:
        """Return each value that differs in a later state, with that later value."""
        found = []
        for place in self._values | later._values:
            before, after = self._values.get(place), later._values.get(place)
            if before is not None and after is not None:
                found += [] if before.equals(after) else [(before, after)]
            elif after is not None and isinstance(after.holder, dict) and id(after.holder) in self._seen:
                found.append((Value(after.holder, after.key, after.name, _MISSING), after))
            elif before is not None and isinstance(before.holder, dict) and id(before.holder) in later._seen:
                found.append((before, Value(before.holder, before.key, before.name, _MISSING)))
        return found

    def restore(self, later: ObjectState) -> None:
        """Undo all that has changed up to a later state."""
        for before, _ in self.changes(later):
            before.write()

    def _read(self, thing: Any, name: str, depth: int) -> None:
        if id(thing) in self._seen or len(self._values) > MAX_VALUES:
            return
        self._seen.add(id(thing))
        for holder, items in _places_in(thing):
            self._seen.add(id(holder))
            for key, value in items:
                self._note(Value(holder, key, f"{name}.{key}", value), depth)

    def _note(self, found: Value, depth: int) -> None:
        value, kind = found.value, type(found.value)
        if issubclass(kind, _SKIPPED):
            return
        self._values[id(found.holder), found.key] = found
        if issubclass(kind, _NUMBERS) or value is None:
            return
        if issubclass(kind, Tensor):
            with contextlib.suppress(RuntimeError):  # a CUDA graph has reused the tensor's memory
                # A device may have no room for a copy.
                found.content = value.detach().to("cpu", copy=True) if _is_plain(value, self._most_elements) else None
        elif kind is np.ndarray:
            found.content = value.copy() if value.size <= self._most_elements and value.flags.writeable else None
        elif (generator := OwnGenerator.of(value)) is not None:
            self.generators.append(generator)
        elif kind is itertools.count:
            found.content = repr(value)
        else:
            if kind in (list, deque):
                found.content = list(value) if self._most_elements > 1 and len(value) <= MAX_VALUES else len(value)
            if depth:
                self._read(value, found.name, depth - 1)


def differences(one: Tensor, other: Tensor) -> Tensor:
    """Return where two tensors of one shape differ. NaN equals NaN."""
    return (one != other) & ~(one.isnan() & other.isnan())


def _is_plain(tensor: Tensor, most_elements: int) -> bool:
    """Return whether a tensor can be copied and written to."""
    if type(tensor) is not Tensor or tensor.layout is not torch.strided or tensor.is_meta or tensor.is_inference():
        return False
    return tensor.numel() <= most_elements and 0 not in tensor.stride() and not tensor.is_quantized


def _is_same(one: Any, other: Any) -> bool:
    return one is other


def _places_in(thing: Any) -> Iterator[tuple[Any, list[tuple[Any, Any]]]]:
    """Yield the containers that hold an object's values, each with its items. No code of the script runs."""
    kind = type(thing)
    if issubclass(kind, dict):
        if dict.__len__(thing) <= MAX_ITEMS:
            yield thing, list(dict.items(thing))
    elif kind in (list, tuple):
        if len(thing) <= MAX_ITEMS:
            yield thing, list(enumerate(thing))
    elif kind is partial:
        for part in (thing.func, thing.args, thing.keywords):
            yield from _places_in(part)
    elif kind is MethodType:
        yield from _places_in(thing.__self__)
    elif kind is FunctionType:
        yield from _places_of_function(thing)
    elif not str(kind.__module__).startswith("adpsgd_node."):
        yield from _places_of_object(thing)


def _places_of_object(thing: Any) -> Iterator[tuple[Any, list[tuple[Any, Any]]]]:
    try:
        attributes = object.__getattribute__(thing, "__dict__")
    except AttributeError:
        return
    yield attributes, [item for item in list(attributes.items()) if item[0] not in _OF_EACH_MODULE]
    if isinstance(buffers := attributes.get("_buffers"), dict):
        yield buffers, list(buffers.items())
    for name in ("forward", "__call__", "__getitem__"):
        if type(method := inspect.getattr_static(type(thing), name, None)) is FunctionType:
            yield from _places_of_function(method)


def _places_of_function(function: Any) -> Iterator[tuple[Any, list[tuple[Any, Any]]]]:
    """Yield the attributes, the global variables and the closure of one of the project's functions."""
    code, variables = function.__code__, function.__globals__
    if is_installed(code.co_filename):
        return
    yield vars(function), list(vars(function).items())
    yield variables, [(name, variables[name]) for name in code.co_names if name in variables]
    for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
        if cell != CellType():  # else the variable is not set yet
            yield cell, [(name, cell.cell_contents)]
