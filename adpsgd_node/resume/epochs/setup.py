"""Find what a script has changed in its objects, and make the same changes in the script's next start.

The *setup* is all that the loop over epochs can reach: its live variables, the globals of the project's modules, and
the objects behind them. Only plain data can be set again, such as a count, a history, a dropout's probability or
`requires_grad`. Any other change, such as a new layer, loader or hook, needs the script's own code.

A *path* names an object by the fields that lead to it, so that the next start finds the object.
"""

from __future__ import annotations

import datetime
import signal
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from types import FrameType
from typing import Any

import torch
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import DataLoader, Dataset, Sampler

from adpsgd_node.resume.epochs import content
from adpsgd_node.resume.epochs.view import (
    Access,
    Key,
    Process,
    View,
    Viewer,
    is_pass,
    is_value,
    remove_field,
    set_field,
    tensor_settings,
)
from adpsgd_node.resume.plain_json import Encoder, ModelAliasError, NotPlainError, decode
from adpsgd_node.resume.snapshot import MAX_DATA_BYTES
from adpsgd_node.source.loop_names import LoopNames
from adpsgd_node.source.syntax import SOURCES

MAX_OBJECTS = 50_000
"""Most objects in a setup. A model has about three for each layer."""

_OF_TRAINING = (torch.nn.Module, torch.optim.Optimizer, LRScheduler, DataLoader, Dataset, Sampler)
_MISSING: Any = object()

Path = tuple[Key, ...]


class UnrepeatableError(Exception):
    """Only the script's own code can repeat an epoch. The text says why, and continues "as ..."."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Reach:
    """Says which objects one running loop can reach."""

    frame: FrameType
    dead: frozenset[str]
    """The frame's variables that no epoch leaves to the next."""
    names: LoopNames
    viewer: Viewer
    in_checkpoints: Callable[[], Collection[int]]
    """Returns the `identity` of each tensor and parameter group whose values the node's checkpoints have."""

    def roots(self) -> dict[Key, Any]:
        """Return the objects at which paths begin."""
        roots: dict[Key, Any] = {"__globals__": self.frame.f_globals, "__process__": Process()}
        return roots if self.frame.f_code.co_name == "<module>" else {"__locals__": self.frame, **roots}

    def view(self, thing: Any, saved: Collection[int] = ()) -> View:
        """Return the view of an object. saved: a result of `in_checkpoints`."""
        if identity(thing) in saved:
            return View(tensor_settings(thing) if isinstance(thing, torch.Tensor) else {})
        view = self.viewer(thing)
        if thing is (self.frame.f_globals if self.frame.f_code.co_name == "<module>" else self.frame):
            view.fields = {name: value for name, value in view.fields.items() if name not in self.dead}
        return view


def identity(thing: Any) -> int:
    """Return a number that is the same for an object and for each `detach()` of a tensor."""
    is_dense = type(thing) in (torch.Tensor, torch.nn.Parameter) and thing.layout is torch.strided
    return (is_dense and thing.data_ptr()) or id(thing)


@dataclass(slots=True)
class _Seen:
    """One object of a setup, as it was."""

    thing: Any
    path: Path
    view: View
    of_training: bool
    """Whether the object is a part of a model, an optimizer, a scheduler or a loader."""
    other_paths: list[Path] = field(default_factory=list)


class Setup:
    """The script's objects at one moment. It keeps them alive, so that their identities can be compared."""

    def __init__(self, reach: Reach) -> None:
        """Read the objects. Raises `UnrepeatableError` if they are too many."""
        self._reach, self._saved, self._clocks = reach, reach.in_checkpoints(), _clocks()
        self._seen: dict[int, _Seen] = {}
        queue: list[tuple[Any, Path, bool]] = [(thing, (key,), False) for key, thing in reach.roots().items()]
        for thing, path, of_training in queue:  # the list grows meanwhile, so each object gets a shortest path
            if (seen := self._seen.get(id(thing))) is not None:
                seen.other_paths += [path] * (seen.view.access is not Access.SET)
                continue
            if len(self._seen) == MAX_OBJECTS:
                raise UnrepeatableError(f"the script has more than {MAX_OBJECTS} objects, such as `{name_of(path)}`")
            view, is_part = reach.view(thing, self._saved), of_training and path[-1] not in ("__class__", "__globals__")
            is_part = is_part or issubclass(type(thing), _OF_TRAINING)
            self._seen[id(thing)] = _Seen(thing, path, view, is_part)
            children = view.fields.items() if view.children is None else view.children
            queue += [(child, (*path, key), is_part) for key, child in children if _may_change(child)]

    def path_of(self, thing: Any) -> Path | None:
        """Return the path of an object; None if the loop cannot reach it."""
        return seen.path if (seen := self._seen.get(id(thing))) else None

    def settings(self) -> dict[Path, Any]:
        """Return the numbers, flags and classes in models, optimizers, schedulers and loaders."""
        return {
            (*seen.path, key): value.__name__ if key == "__class__" else value
            for seen in self._seen.values()
            if seen.of_training
            for key, value in seen.view.fields.items()
            if key == "__class__" or (type(value) in (bool, int, float) and abs(value) < self._clocks[0] / 2)
        }

    def changes(self) -> list[Any]:
        """Return what has changed in these objects, as JSON for `apply`. Raises `UnrepeatableError`."""
        saved, changes = self._reach.in_checkpoints(), []
        encoder, of_signals = _SharingEncoder(self, saved), _in_signal_handlers()
        for seen in self._seen.values():
            self._check_readable(seen, saved)
            for action, key, value in self._changes_of(seen, saved):
                name = name_of((*seen.path, key))
                # A request to stop, and the time toward a limit, would end the next start at once.
                last = name.rpartition(".")[2]
                is_request = value is True or (type(value) is int and seen.view.fields.get(key, 0) is None)
                if last in self._reach.names.time_limits or (is_request and last in of_signals):
                    continue
                try:
                    changes.append([seen.path, action, key, encoder.encode(value)])
                except (NotPlainError, ModelAliasError) as error:
                    problem = str(error) or "holds the model's own weights"
                    raise UnrepeatableError(f"the script changes `{name}`, which {problem}") from None
        return changes

    def _check_readable(self, seen: _Seen, saved: Collection[int]) -> None:
        """Raise `UnrepeatableError` if the loop may change an object of which the node sees too little."""
        if seen.view.access not in (Access.SAMPLE, Access.NONE) or identity(seen.thing) in saved:
            return
        used = self._reach.names.written if seen.view.access is Access.SAMPLE else self._reach.names.mentioned
        for path in (seen.path, *seen.other_paths):
            *_, owner, name = "?", "?", *(key for key in path if isinstance(key, str) and not key.startswith("__"))
            if not used.isdisjoint((name, f"self.{name}", f"{owner}.{name}")):
                raise UnrepeatableError(f"the loop may change `{name_of(path)}`, which the node cannot compare")

    def _changes_of(self, seen: _Seen, saved: Collection[int]) -> Iterator[tuple[str, Key, Any]]:
        """Yield the action, the field and the value of each change of one object."""
        thing, before = seen.thing, seen.view
        after = self._reach.view(thing, saved)
        for key in {**before.fields, **after.fields}:
            old, new = before.fields.get(key, _MISSING), after.fields.get(key, _MISSING)
            if old is new or _is_same(old, new) or self._is_clock(old, new):
                continue
            if isinstance(old, torch.Tensor) and identity(new) in saved:
                continue
            if self._reach.viewer.follows_passes and is_pass(old) and is_pass(new):
                continue
            is_sealed = Access.COMPARE in (before.access, after.access) or isinstance(old, torch.nn.Parameter)
            if is_sealed or _has_code(old) or _has_code(new) or key in ("param_groups", "__state__"):
                raise UnrepeatableError(f"the script changes `{name_of((*seen.path, key))}`")
            yield ("remove", key, None) if new is _MISSING else ("set", key, new)
        if isinstance(items := before.content, content.Items):
            if (kept := items.kept_in(thing)) != len(thing) or kept != items.length:
                _check_small(seen, len(thing) - kept <= MAX_DATA_BYTES and (kept > 0 or items.stride == 1))
                yield "fill", "", (kept, list(thing)[kept:])
        elif before.content != after.content and identity(thing) not in saved and identity(thing) not in self._saved:
            _check_small(seen, after.access is Access.SET and not isinstance(thing, dict | torch.nn.Parameter))
            yield "fill", "", content.state_of(thing)

    def _is_clock(self, old: Any, new: Any) -> bool:
        """Return whether a variable has got a new reading of a clock. The next start has a reading of its own."""
        if type(old) is type(new) is float:
            return any(first <= new <= last for first, last in zip(self._clocks, _clocks(), strict=True))
        return type(old) is type(new) is datetime.datetime


def _check_small(seen: _Seen, is_small: bool) -> None:
    if not is_small:
        raise UnrepeatableError(f"the script changes the values in `{name_of(seen.path)}`")


class _SharingEncoder(Encoder):
    """Keeps two references to one object, which the script may change later, from becoming two objects."""

    def __init__(self, setup: Setup, saved: Collection[int]) -> None:
        super().__init__(MAX_DATA_BYTES, saved)
        self._setup = setup
        self._new: dict[int, tuple[int, Any]] = {}
        """The number of each new object so far, and the object, whose `id` no other one must get."""

    def encode(self, value: Any, depth: int = 0) -> Any:
        if is_value(type(value)) or type(value) is tuple:
            return super().encode(value, depth)
        if (path := self._setup.path_of(value)) is not None:
            return {"at": path}
        if id(value) in self._new:
            return {"again": [self._new[id(value)][0]]}
        if isinstance(value, torch.Tensor) and value.is_leaf and value.requires_grad:
            raise NotPlainError("holds a new parameter")
        stored = super().encode(value, depth)
        self._new[id(value)] = len(self._new), value
        return {"new": [stored]}


class Finder:
    """Finds the script's objects by their paths, as they are at the first call for each path."""

    def __init__(self, reach: Reach) -> None:
        self._reach = reach
        self._fields: dict[Path, Mapping[Key, Any]] = {(): reach.roots()}

    def __call__(self, *path: Any) -> Any:
        """Raises `UnrepeatableError` if there is no such object."""
        if (above := path[:-1]) not in self._fields:
            view = self._reach.view(self(*above))
            self._fields[above] = {**view.fields, **dict(view.children or ())}
        if path[-1] not in self._fields[above]:
            raise UnrepeatableError(f"the restarted script has no `{name_of(path)}`")
        return self._fields[above][path[-1]]


def apply(changes: Sequence[Any], find: Finder, device: torch.device) -> None:
    """Make the changes that `Setup.changes` has returned. device: where tensors go that were not on the CPU."""
    new: list[Any] = []

    def note(value: Any) -> Any:
        new.append(value)
        return value

    builders: dict[str, Callable[..., Any]] = {"at": find, "again": new.__getitem__, "new": note}
    # The paths are those from before the changes, so all objects are found first.
    found = [(find(*path), action, key, decode(value, device, builders)) for path, action, key, value in changes]
    for thing, action, key, value in found:
        if action == "fill":
            content.fill(thing, value)
        elif action == "set":
            set_field(thing, key, value)
        else:
            remove_field(thing, key)


def name_of(path: Sequence[Key]) -> str:
    """Return a path about as the script would spell it."""
    parts = (f"[{key}]" if isinstance(key, int) else f".{key}" for key in path if not str(key).startswith("__"))
    return "".join(parts).strip(".")


def _may_change(thing: Any) -> bool:
    """Return False for a number or a text, and for a short tuple of such, of which each layer has several."""
    if type(thing) is tuple and len(thing) <= content.SAMPLE:
        return not all(map(is_value, map(type, thing)))
    return not is_value(type(thing))


def _is_same(old: Any, new: Any) -> bool:
    if old is new or type(old) is not type(new):
        return old is new
    if type(old) is tuple:
        return len(old) == len(new) and all(map(_is_same, old, new))
    return is_value(type(old)) and bool(old == new)


def _has_code(value: Any) -> bool:
    """Return whether a value is a function, a layer, a loader or the like, or a tuple of such, as hooks are."""
    parts = value if type(value) is tuple else [value]
    return any(callable(part) or issubclass(type(part), _OF_TRAINING) for part in parts)


def _clocks() -> tuple[float, float]:
    return time.time(), time.monotonic()


def _in_signal_handlers() -> set[object]:
    """Return the names and keys that the script's signal handlers use."""
    handlers = map(signal.getsignal, (signal.SIGINT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2, signal.SIGHUP))
    codes = [handler.__code__ for handler in handlers if callable(handler) and hasattr(handler, "__code__")]
    codes = [code for code in codes if code.co_filename in SOURCES]
    return {name for code in codes for name in (*code.co_names, *code.co_freevars, *code.co_consts)}
