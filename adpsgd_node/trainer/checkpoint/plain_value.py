"""Convert nested state to tensors and plain values, which `torch.load(weights_only=True)` reads anywhere, and back.

Schedulers and data loaders keep counters, ordered dictionaries and numpy numbers, and need the same types back. Each
such value is stored as a dictionary that names its type. Only the types below are known; loading never runs code.
"""

from __future__ import annotations

from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Mapping
from typing import Any

import numpy as np
import torch

from adpsgd_node.errors import TrainerError

MAX_DEPTH = 32
"""Deepest nesting that can be stored."""
KIND = "adpsgd kind"
"""Key under which a stored dictionary names the type that it stands for."""

_STORED = "tensors, numbers, texts, and lists or dicts of these"
"""What can be stored, for error messages; also the other types that this file converts."""

_PLAIN = (bool, int, float, complex, str, bytes, torch.dtype, type(None))


def to_plain(value: Any, where: str, depth: int = 0) -> Any:
    """Copy a value, its tensors to the CPU. Raises `TrainerError` with the name of a value that would need pickle.

    where: the name of the value in that error.
    """
    if isinstance(value, torch.Tensor):
        return value.detach().to("cpu", copy=True)
    if type(value) in _PLAIN:
        return value
    if depth < MAX_DEPTH:
        match value:
            case np.ndarray() | np.generic() if value.dtype.kind in "biufc":
                array = np.asarray(value)
                shape = None if isinstance(value, np.generic) else list(array.shape)
                return {KIND: "numpy", "dtype": array.dtype.str, "shape": shape, "data": array.tobytes()}
            case torch.device():
                return {KIND: "device", "data": str(value)}
            case Mapping():
                pairs = [
                    (to_plain(key, where, depth + 1), to_plain(entry, f"{where}[{key!r}]", depth + 1))
                    for key, entry in value.items()
                ]
                kind = next((name for name, made in _MAPPINGS.items() if type(value) is made), "dict")
                return {KIND: kind, "data": pairs} if kind != "dict" or KIND in value else plain_dict(pairs)
            case list() | tuple() | set() | frozenset() | deque():
                entries = [to_plain(entry, where, depth + 1) for entry in value]
                if isinstance(value, tuple):
                    return tuple(entries)
                kind = next((name for name, made in _SEQUENCES.items() if isinstance(value, made)), "")
                limit = value.maxlen if isinstance(value, deque) else None
                return {KIND: kind, "data": entries, "limit": limit} if kind else entries
            case str():  # a subclass, such as an enum member: its plain value is enough, but `str()` gives its name
                return str.__str__(value)
            case int() | float() | complex() | bytes():
                base: Any = next(made for made in (int, float, complex, bytes) if isinstance(value, made))
                return base(value)
    raise TrainerError(f"{where} is a {type(value).__name__}, but checkpoints store only {_STORED}")


def plain_dict(pairs: list[tuple[Any, Any]]) -> dict[Any, Any]:
    """Return the stored form of a dictionary whose keys and values are converted already."""
    try:
        return dict(pairs)
    except TypeError:  # a key, such as a numpy integer, has become a dictionary, which cannot be a key
        return {KIND: "dict", "data": pairs}


def from_plain(value: Any) -> Any:
    """Rebuild the value that `to_plain` was given. Raises `KeyError`, `TypeError` or `ValueError` for any other
    input."""
    if isinstance(value, list | tuple):
        entries = [from_plain(entry) for entry in value]
        return entries if isinstance(value, list) else tuple(entries)
    if not isinstance(value, dict):
        return value
    if KIND not in value:
        return {key: from_plain(entry) for key, entry in value.items()}
    kind, data = value[KIND], value["data"]
    match kind:
        case "numpy":
            array = np.frombuffer(data, np.dtype(value["dtype"])).copy()
            return array[0] if value["shape"] is None else array.reshape(value["shape"])
        case "device":
            return torch.device(data)
        case "deque":
            return deque(map(from_plain, data), value["limit"])
        case _ if kind in _SEQUENCES:
            return _SEQUENCES[kind](map(from_plain, data))
    pairs = [(from_plain(key), from_plain(entry)) for key, entry in data]
    if kind == "defaultdict":  # its factory is code and not stored: the object that loads the state has its own
        return defaultdict(None, pairs)
    return _MAPPINGS[kind](pairs) if kind != "Counter" else Counter(dict(pairs))


_MAPPINGS: dict[str, Any] = {"Counter": Counter, "OrderedDict": OrderedDict, "defaultdict": defaultdict, "dict": dict}
_SEQUENCES: dict[str, Any] = {"set": set, "frozenset": frozenset, "deque": deque}
