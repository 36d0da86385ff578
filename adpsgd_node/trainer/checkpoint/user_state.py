"""Save and restore the script's own objects that have a state: schedulers, gradient scalers, data loaders.

Their state is stored as tensors and plain values, which `torch.load(weights_only=True)` can read anywhere. But
schedulers and data loaders also keep counters, ordered dictionaries and numpy numbers, and need the same types back. So
`to_plain` stores each such value as a dictionary that names its type, and `from_plain` rebuilds the value. Only the
types listed in this file are known, so loading never runs code.
"""

from __future__ import annotations

import contextlib
import copy
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Protocol, runtime_checkable

import numpy as np
import torch

from adpsgd_node.errors import ConfigError, TrainerError
from adpsgd_node.trainer.hooks.hook import with_inner

MAX_DEPTH = 32
"""Deepest nesting that can be stored."""
KIND = "adpsgd kind"
"""Key under which a stored dictionary names the type that it stands for."""

_STORED = "tensors, numbers, texts, and lists or dicts of these"
"""What can be stored, in the words of error messages. The other types that `to_plain` converts can be stored, too."""

_PLAIN = (bool, int, float, complex, str, bytes, torch.dtype, type(None))

_MAPPINGS: dict[str, Any] = {"Counter": Counter, "OrderedDict": OrderedDict, "defaultdict": defaultdict, "dict": dict}
_SEQUENCES: dict[str, Any] = {"set": set, "frozenset": frozenset, "deque": deque}


@runtime_checkable
class Stateful(Protocol):
    """An object whose state can be saved and loaded."""

    def state_dict(self) -> Any: ...

    def load_state_dict(self, state_dict: Any) -> Any: ...


class UserState:
    """The objects given as `join(..., state={...})`, by name."""

    def __init__(self, objects: Mapping[str, Any]) -> None:
        """Check that all objects can be saved. Raises `ConfigError` naming an object that cannot."""
        for name, each in objects.items():
            if not isinstance(name, str) or not isinstance(each, Stateful):
                raise ConfigError(
                    f"state[{name!r}] in join(..., state=...) is of type {type(each).__name__}: pass a dict of names "
                    "and objects that have state_dict() and load_state_dict(), such as {'scheduler': scheduler}"
                )
        self._objects = dict(objects)
        try:
            self.capture()  # fail at once, not at a checkpoint after hours of training
        except TrainerError as error:
            raise ConfigError(
                f"adpsgd-node cannot save an object given as join(..., state=...): {error}. Change the state_dict() of "
                "that object. If its state is not needed after a restart, remove the object from state"
            ) from None

    def __bool__(self) -> bool:
        return bool(self._objects)

    @property
    def objects(self) -> list[Any]:
        return list(self._objects.values())

    def capture(self) -> dict[str, Any]:
        """Copy all states. Raises `TrainerError` with the name of a value that would need pickle."""
        return {
            name: {"kind": type(each).__qualname__, "state": to_plain(_state_of(name, each), f"state[{name!r}]")}
            for name, each in self._objects.items()
        }

    def match(self, stored: Mapping[str, Any]) -> tuple[list[tuple[Stateful, Any]], list[str]]:
        """Pair the script's objects with their saved states.

        Returns the pairs, and remarks for a warning: one for each object that only the checkpoint or only the script
        has, or whose type has changed.
        """
        pieces: list[tuple[Stateful, Any]] = []
        remarks = [
            f"{name!r} is in the checkpoint, but no longer in state" for name in stored if name not in self._objects
        ]
        for name, each in self._objects.items():
            kind = type(each).__qualname__
            if name not in stored:
                remarks.append(f"{name!r} is not in the checkpoint, and starts over")
            elif stored[name]["kind"] != kind:
                remarks.append(
                    f"{name!r} is a {stored[name]['kind']} in the checkpoint, but a {kind} in the script, and starts "
                    "over"
                )
            elif state := from_plain(stored[name]["state"]):  # empty for a disabled GradScaler
                pieces.append((each, state))
        return pieces, remarks


def _state_of(name: str, each: Stateful) -> Any:
    try:
        return each.state_dict()
    except Exception as error:  # the user's code: whatever it raises must not end the training
        raise TrainerError(f"state_dict() of state[{name!r}] failed: {error}") from error


def load_all(pieces: Sequence[tuple[Stateful, Any]]) -> None:
    """Load each state into its object. If one object fails, all objects get their earlier state back.

    Raises `TrainerError` naming the object that failed.
    """
    # An optimizer replaces its tensors when it loads a state, so they need no copy, for which a GPU may have no room.
    before = [
        each.state_dict() if isinstance(each, torch.optim.Optimizer) else copy.deepcopy(each.state_dict())
        for each, _ in pieces
    ]
    with same_groups(each for each, _ in pieces):
        for count, (each, state) in enumerate(pieces, 1):
            try:
                each.load_state_dict(state)
            except Exception as error:
                for (loaded, _), earlier in zip(pieces[:count], before[:count], strict=True):
                    loaded.load_state_dict(earlier)
                raise TrainerError(f"{type(each).__name__} cannot load its saved state: {error}") from error


@contextlib.contextmanager
def same_groups(objects: Iterable[object]) -> Iterator[None]:
    """Make the optimizers among these objects load a state into the parameter groups that they have.

    `load_state_dict` makes new groups. A script that has kept `group = optimizer.param_groups[0]`, or the tensor that
    is its rate, would then set a rate that no step reads.
    """
    optimizers = [part for one in objects if isinstance(one, torch.optim.Optimizer) for part in with_inner(one)]
    before = [(one, one.param_groups) for one in optimizers]
    try:
        yield
    finally:
        for optimizer, groups in before:
            if optimizer.param_groups is groups or len(optimizer.param_groups) != len(groups):
                continue
            for group, loaded in zip(groups, map(dict, optimizer.param_groups), strict=True):
                own, stored = group.get("lr"), loaded.get("lr")
                if isinstance(own, torch.Tensor) and isinstance(stored, torch.Tensor):
                    own.data.fill_(stored.item())
                    loaded["lr"] = own
                group.clear()
                group.update(loaded)
            if "param_groups" in vars(optimizer):  # else a property shows those of an inner optimizer
                optimizer.param_groups = groups


def to_plain(value: Any, where: str, depth: int = 0) -> Any:
    """Return a copy of a value that consists only of tensors on the CPU and plain values.

    Raises `TrainerError` with the name of a value that would need pickle.

    where: the name of the value in that error.
    depth: how deeply the value is nested already.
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
    """Rebuild the value that `to_plain` was given.

    Raises `KeyError`, `TypeError` or `ValueError` for a damaged input.
    """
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
