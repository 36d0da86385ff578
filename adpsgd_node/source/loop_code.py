"""Find the functions that a training loop may call, and the objects whose variables these may change.

The search begins at the running frames, and follows each name that the code mentions into the project's functions and
objects. So it also finds the callbacks in a list, and what the loop calls only at the end of an epoch.
"""

from __future__ import annotations

import ast
import functools
import inspect
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any

from adpsgd_node.source.frames import Running, running_frames, script_frames
from adpsgd_node.source.places import Place, Places, root_of
from adpsgd_node.source.syntax import Loop, function_at, key_of
from adpsgd_node.source.updates import Updates
from adpsgd_node.system.source_files import is_installed

MAX_HOLDERS, MAX_FUNCTIONS, MAX_PLACE_LENGTH = 500, 300, 6
"""Most objects and functions that are read, and most names that lead to an object."""

_NAMESPACES = ("SimpleNamespace", "Namespace", "dict", "defaultdict", "OrderedDict", "list", "tuple")
_OF_NODE = ("torch.optim", "torch.utils.data", "torch.amp", "adpsgd_node")
"""The packages whose objects the node itself keeps at the run's position, also those of derived classes."""


@dataclass(frozen=True, slots=True)
class OuterLoop:
    """The outermost loop around the script's optimizer step."""

    code: CodeType
    node: Loop

    @property
    def key(self) -> str:
        return key_of(self.code.co_filename, self.node)

    @property
    def is_running(self) -> bool:
        """Whether this thread is in the loop."""
        lines = range(self.node.lineno, (self.node.end_lineno or 0) + 1)
        return any(one.f_code is self.code and one.f_lineno in lines for one in script_frames())


@dataclass(frozen=True, slots=True, eq=False, kw_only=True)
class Code:
    """A function that the loop may call, or the loop itself."""

    code: CodeType
    module: str
    updates: Updates
    called_as: str
    depth: int
    """The number of running loops around the call."""
    loops: tuple[Loop, ...] = ()
    """The function's own running loops."""
    line: int = 0
    """Its line that leads to the optimizer step; 0 unless it runs during that step."""
    root: str = ""
    """Where the places of its local variables begin; empty unless it runs during the optimizer step."""
    kind: type | None = None
    """The class of `self`."""

    def depth_at(self, line: int) -> int:
        return self.depth + sum(one.lineno <= line <= (one.end_lineno or 0) for one in self.loops)


class LoopCode:
    """The code and the objects of the running loop. Create it during an optimizer step."""

    def __init__(self) -> None:
        self.outer: OuterLoop | None = None
        """None if no source shows a loop."""
        self.codes: list[Code] = []
        self.holders: dict[Place, type] = {}
        """The place and the class of each object that has variables."""
        self.depth = 0
        """The number of loops around the step."""
        self.names: set[str] = set()
        """The names that the code mentions."""
        self._seen: set[object] = set()
        self._packages: set[str] = set()
        """The packages that have the loop. They count as the project's even if they are installed."""
        for running in _frames_of_loop():
            self._add_frame(running)
        self._in_exits = {name for one in self.codes for names in one.updates.exits.values() for name in names}
        places = Places()
        for depth in range(self.depth, 0, -1):  # a function that each step may call counts as a part of the step
            size = 0
            while size < (size := len(self.codes) + len(self.holders)):
                self._search(places, depth)

    def _add_frame(self, running: Running) -> None:
        frame, loops = running.frame, tuple(running.loops_around_step)
        code, is_first = frame.f_code, self.outer is None
        self.outer = self.outer or OuterLoop(code, loops[0])
        found = Code(
            code=code,
            module=running.module,
            updates=_updates(loops[0] if is_first else running.scope.node, code.co_filename),
            called_as=code.co_name,
            depth=self.depth,
            loops=loops,
            line=running.line,
            root=root_of(frame),
            kind=type(running.variables["self"]) if "self" in code.co_varnames else None,
        )
        self.codes.append(found)
        self.holders |= {(found.root,): type(frame), (running.module,): ModuleType}
        self.depth += len(loops)
        self._seen.add((code, found.kind))
        self._packages |= {running.module.partition(".")[0]} if loops else set()

    def _search(self, places: Places, depth: int) -> None:
        """Follow the names that the code found so far mentions within so many loops."""
        self.names |= {name for one in self.codes for name, line in one.updates.names if one.depth_at(line) >= depth}
        for place, kind in list(self.holders.items()):
            found = places.fields(place)
            for name in sorted(found if kind in (list, tuple) else (one for one in self.names if one in found)):
                self._visit((*place, name), found[name], kind, depth)

    def _visit(self, place: Place, value: Any, owner: type, depth: int) -> None:
        kind, name = type(value), place[-1]
        if kind is MethodType and self._is_own(type(value.__self__)):
            self._visit((*place, "__self__"), value.__self__, kind, depth)
            self._add_method(type(value.__self__), getattr(value.__func__, "__name__", ""), name, depth)
        elif kind is FunctionType and inspect.getattr_static(owner, name, None) is value:
            self._add_method(owner, name, name, depth)
        elif kind is FunctionType:
            if self._is_own_module(value.__module__):
                self._add_function(value, name, depth, None)
                self._add_holder(place, value)
        elif kind is ModuleType:
            if self._is_own_module(value.__name__):
                self.holders.setdefault((value.__name__,), kind)
        elif kind.__name__ in _NAMESPACES:
            is_group = issubclass(kind, dict) and "params" in value and "lr" in value
            if not is_group and not (owner in (list, tuple) and kind in (list, tuple, dict)):  # else it is an entry
                self._add_holder(place, value)
        elif self._is_own(kind, decides=name in self._in_exits):
            self._add_holder(place, value)
            self._add_method(kind, "__call__", name, depth)

    def _add_holder(self, place: Place, value: Any) -> None:
        if id(value) not in self._seen and len(self.holders) < MAX_HOLDERS and len(place) <= MAX_PLACE_LENGTH:
            self._seen.add(id(value))
            self.holders[place] = type(value)

    def _add_method(self, kind: type, name: str, called_as: str, depth: int) -> None:
        for base in kind.__mro__:  # also the methods that `super()` leads to
            is_own = self._is_own_module(base.__module__) or base.__module__ == kind.__module__
            if is_own and type(method := vars(base).get(name)) is FunctionType:
                self._add_function(method, called_as, depth, kind)

    def _add_function(self, function: Any, called_as: str, depth: int, kind: type | None) -> None:
        function = inspect.unwrap(function)
        if type(function) is not FunctionType or (function.__code__, kind) in self._seen:
            return
        code, module = function.__code__, str(function.__globals__.get("__name__"))
        self._seen.add((code, kind))
        if len(self.codes) < MAX_FUNCTIONS and (node := function_at(code)) is not None:
            updates = _updates(node, code.co_filename)
            self.codes.append(
                Code(code=code, module=module, updates=updates, called_as=called_as, depth=depth, kind=kind)
            )
            self.holders.setdefault((module,), ModuleType)

    def _is_own(self, kind: type, *, decides: bool = False) -> bool:
        """Return whether to read the objects of a class. decides: whether an exit of the loop asks this object."""
        module = str(kind.__module__)
        if any(str(base.__module__).startswith(_OF_NODE) for base in kind.__mro__):
            return False
        is_basic = module.partition(".")[0] in (*sys.stdlib_module_names, "torch", "numpy", "accelerate", "tqdm")
        return self._is_own_module(module) or (decides and not is_basic)

    def _is_own_module(self, name: str | None) -> bool:
        if str(name).partition(".")[0] in ("__main__", *self._packages):
            return True
        file = getattr(sys.modules.get(str(name)), "__dict__", {}).get("__file__")
        return isinstance(file, str) and not is_installed(file)


def _frames_of_loop() -> Iterator[Running]:
    """Yield the running frames from that of the outermost loop inward, without a notebook's kernel around them."""
    frames = running_frames()
    top = next((at for at, one in enumerate(frames) if isinstance(one.scope.node, ast.Module)), len(frames))
    frames = frames[: top + 1][::-1]
    looping = [at for at, one in enumerate(frames) if one.loops_around_step]
    if own := [at for at in looping if not is_installed(frames[at].scope.file)] or looping:
        yield from frames[own[0] :]


@functools.cache
def _updates(node: Any, file: str) -> Updates:
    return Updates([node] if isinstance(node, ast.For | ast.While) else node.body, file)
