"""Convert the plain data of a script to JSON and back, with its types.

A value that JSON has stays as it is. Any other becomes an object whose only key names its type. Reading imports
nothing, and creates only the types in this file, and the dataclasses, named tuples and members of enums
that the script has defined or imported.

A script may copy its arguments into its data, as into each row of a history. Any of them may be a secret, and users
upload the folder with that data. So such a text is stored as a digest, and found again among the arguments. The
path of an existing file stays as it is, as the script may need that file after its arguments have changed.
"""

from __future__ import annotations

import base64
import dataclasses
import enum
import functools
import hashlib
import os
import sys
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Collection, Mapping
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch

MAX_DEPTH = 16
ITEM_BYTES = 20
"""What each value counts toward the limit of size, besides its text or array. A float needs about that many."""
MIN_SECRET_LENGTH = 8
"""A shorter argument, such as `val`, may equal a text of the script by chance, and is stored as it is."""
EARLIER_ARGUMENT = "<earlier argument>"
"""Takes the place of an argument that the restarted script no longer has."""

_NUMBERS = frozenset({type(None), bool, int, float})
_COLLECTIONS: dict[str, Any] = {one.__name__: one for one in (tuple, set, frozenset)}
_MAPPINGS: dict[str, Any] = {one.__name__: one for one in (dict, OrderedDict, Counter)}
_FACTORIES: dict[str, Any] = {one.__name__: one for one in (list, dict, set, int, float)}


class NotPlainError(Exception):
    """A value is too large, or would need pickle. The text continues "it ..."."""


class ModelAliasError(Exception):
    """A value refers to the live weights, as `state_dict()` does without a copy, so the run's checkpoint has it."""


class Encoder:
    """Converts one value."""

    def __init__(self, room_bytes: int, weights: Collection[int] = ()) -> None:
        """weights: the `data_ptr` of each parameter of the model."""
        self.room_bytes, self._weights = room_bytes, weights

    def encode(self, value: Any, depth: int = 0) -> Any:
        """Return the JSON form of a value. Raises `NotPlainError` or `ModelAliasError`."""
        kind = type(value)
        self._use(ITEM_BYTES + (len(value) if kind is str else 0))
        if kind is str and (digest := _argument_digests(*sys.argv[1:]).get(value)) and not os.path.lexists(value):
            return {"argument": [digest]}
        if kind in _NUMBERS or kind is str:
            return value
        if depth >= MAX_DEPTH:
            raise NotPlainError("is nested too deeply")
        if kind is list and _NUMBERS.issuperset(map(type, value)):  # the loss of each step makes a long list
            self._use(ITEM_BYTES * len(value))
            return value.copy()
        if kind is list:
            return [self.encode(one, depth + 1) for one in value]
        name, *parts = self._parts(value)
        return {name: [self.encode(one, depth + 1) for one in parts]}

    def _parts(self, value: Any) -> tuple[Any, ...]:
        """Return the name of a value's type, and the simpler values that it consists of."""
        kind = type(value)
        if kind in _COLLECTIONS.values():
            return kind.__name__, list(value)
        if kind in _MAPPINGS.values():
            return kind.__name__, list(value), list(value.values())
        if kind is defaultdict:
            return "defaultdict", getattr(value.default_factory, "__name__", ""), dict(value)
        if kind is deque:
            return "deque", list(value), value.maxlen
        if kind is SimpleNamespace:
            return "namespace", vars(value)
        if issubclass(kind, enum.Enum) and _class_named(kind.__module__, kind.__qualname__) is kind:
            # A combination of flags has no name of its own, and another value may be any object.
            return (
                "enum",
                kind.__module__,
                kind.__qualname__,
                value.value if isinstance(value, enum.Flag) else value.name,
            )
        if issubclass(kind, Path):
            return "path", str(value)
        if (kind is np.ndarray or issubclass(kind, np.generic)) and value.dtype.kind in "biuf":
            self._use(0, value.nbytes)
            return "numpy", value.dtype.str, list(value.shape) if kind is np.ndarray else None, _text(value)
        if kind in (torch.Tensor, torch.nn.Parameter):
            return self._tensor(value)
        if (names := _field_names(kind)) is not None and _class_named(kind.__module__, kind.__qualname__) is kind:
            return "record", kind.__module__, kind.__qualname__, [getattr(value, name, None) for name in names]
        raise NotPlainError(f"holds a {kind.__name__}")

    def _tensor(self, value: torch.Tensor) -> tuple[Any, ...]:
        try:
            if value.numel() and value.data_ptr() in self._weights:
                raise ModelAliasError
            self._use(0, value.nbytes)
            data = torch.empty(value.numel(), dtype=value.dtype, device="cpu").copy_(value.detach().reshape(-1))
            text = _text(data.view(torch.uint8).numpy())
        except (RuntimeError, TypeError) as error:  # such as a sparse tensor, or one that a CUDA graph has freed
            raise NotPlainError("holds a tensor that cannot be read") from error
        return "tensor", str(value.dtype).removeprefix("torch."), list(value.shape), value.device.type != "cpu", text

    def _use(self, size: int, further: int = 0) -> None:
        """Count bytes toward the limit. further: bytes that must fit, too, before a large array is read."""
        self.room_bytes -= size
        if self.room_bytes < further:
            raise NotPlainError("is too large")


def decode(stored: Any, device: torch.device, builders: Mapping[str, Callable[..., Any]] | None = None) -> Any:
    """Rebuild a value. Raises `ValueError` if it is damaged.

    device: where tensors go that were not on the CPU.
    builders: the function for each further name that a subclass of `Encoder` has used.
    """
    if isinstance(stored, list):
        return [decode(one, device, builders) for one in stored]
    if not isinstance(stored, dict):
        return stored
    ((name, parts),) = stored.items()
    try:
        parts = decode(parts, device, builders)
        return builders[name](*parts) if builders and name in builders else _build(name, parts, device)
    except (TypeError, RuntimeError) as error:
        raise ValueError(f"a stored {name} is damaged") from error


def _build(name: str, parts: list[Any], device: torch.device) -> Any:
    match name, *parts:
        case _, items if name in _COLLECTIONS:
            return _COLLECTIONS[name](items)
        case _, keys, values if name in _MAPPINGS:
            return _MAPPINGS[name](dict(zip(keys, values, strict=True)))
        case "defaultdict", factory, items:
            return defaultdict(_FACTORIES.get(factory), items)
        case "deque", items, limit:
            return deque(items, limit)
        case "namespace", items:
            return SimpleNamespace(**items)
        case "argument", digest:
            arguments = _argument_digests(*sys.argv[1:])
            return next((text for text in arguments if arguments[text] == digest), EARLIER_ARGUMENT)
        case "path", text:
            return Path(text)
        case "numpy", dtype, shape, text:
            array = np.frombuffer(bytearray(base64.b64decode(text)), np.dtype(dtype))
            return array.reshape(())[()] if shape is None else array.reshape(shape)
        case "tensor", dtype, shape, on_device, text:
            data, dtype = bytearray(base64.b64decode(text)), vars(torch).get(dtype)
            if not isinstance(dtype, torch.dtype):
                raise TypeError("no dtype of torch")
            flat = torch.frombuffer(data, dtype=dtype) if data else torch.empty(0, dtype=dtype, device="cpu")
            return flat.reshape(shape).to(device if on_device else "cpu", copy=True)
        case "enum", module, qualname, key if isinstance(kind := _class_named(module, qualname), enum.EnumType):
            members: Any = kind
            if isinstance(key, int) or key in members.__members__:
                return members(key) if isinstance(key, int) else members[key]
        case "record", module, qualname, values if names := _field_names(kind := _class_named(module, qualname)):
            fields = dict(zip(names, values, strict=True))
            if issubclass(kind, tuple):
                return tuple.__new__(kind, values)
            record = object.__new__(kind)
            for field, value in fields.items():
                object.__setattr__(record, field, value)
            return record
    raise ValueError(f"a stored {name} cannot be read")


@functools.lru_cache(maxsize=1)
def _argument_digests(*words: object) -> dict[str, str]:
    """Return a digest for each value among a script's arguments."""
    values = {value for word in map(str, words) for value in (word, word.partition("=")[2])}
    return {
        value: hashlib.blake2b(os.fsencode(value), digest_size=8).hexdigest()
        for value in values
        if len(value) >= MIN_SECRET_LENGTH
    }


def _text(array: Any) -> str:
    return base64.b64encode(array.tobytes()).decode()


def _class_named(module: str, name: str) -> Any:
    found: Any = sys.modules.get(module)
    for part in name.split("."):
        found = getattr(found, "__dict__", {}).get(part)
    return found


def _field_names(kind: Any) -> list[str] | None:
    """Return the fields of a dataclass or a named tuple; None for anything else."""
    if not isinstance(kind, type) or issubclass(kind, dict | torch.nn.Module):
        return None
    if dataclasses.is_dataclass(kind):
        return [one.name for one in dataclasses.fields(kind)]
    return list(kind._fields) if issubclass(kind, tuple) and hasattr(kind, "_fields") else None
