"""Name a variable of the script so that its next start finds it again, and read and set such a variable.

A *place* begins with a module or a running function, and goes on by attributes, keys and indices:
`("__main__:Trainer.fit", "self", "stopper", "best")`. No property or other code of the script runs on the way.
"""

from __future__ import annotations

import contextlib
import ctypes
import functools
import inspect
import sys
from collections import ChainMap
from collections.abc import Mapping
from types import FrameType, FunctionType, MemberDescriptorType, MethodType, ModuleType
from typing import Any

from adpsgd_node.source.frames import local_variables, script_frames
from adpsgd_node.source.values import UNKNOWN

Place = tuple[str, ...]

MAX_ITEMS = 32
"""Most items of a list, such as one of callbacks, that have a place."""


def root_of(frame: FrameType) -> str:
    """Return the beginning of the places of a frame's own variables."""
    module, code = str(frame.f_globals.get("__name__")), frame.f_code
    return f"{module}:{code.co_qualname}" if code.co_flags & inspect.CO_OPTIMIZED else module


def fields(holder: Any) -> Mapping[Any, Any]:
    """Return the variables of a frame, a module, a closure, a container or another object, by their names."""
    kind = type(holder)
    if issubclass(kind, dict):
        return holder  # type: ignore[no-any-return]
    if kind is FrameType:
        return local_variables(holder)
    if kind in (list, tuple):
        return {str(at): one for at, one in enumerate(holder[:MAX_ITEMS])}
    if kind is MethodType:
        return {"__self__": holder.__self__}
    found: dict[str, Any] = {}
    if kind is FunctionType:
        for name, cell in zip(holder.__code__.co_freevars, holder.__closure__ or (), strict=True):
            with contextlib.suppress(ValueError):  # the variable is not set yet
                found[name] = cell.cell_contents
    classes: list[Any] = [] if kind in (FunctionType, ModuleType) else [vars(one) for one in kind.__mro__[:-1]]
    for name, slot in ((name, slot) for one in classes if one.get("__slots__") for name, slot in one.items()):
        if type(slot) is MemberDescriptorType:
            with contextlib.suppress(AttributeError):  # likewise
                found[name] = slot.__get__(holder)
    with contextlib.suppress(AttributeError):
        classes.insert(0, object.__getattribute__(holder, "__dict__"))
    return ChainMap(found, *classes)


class Places:
    """The script's variables at this moment. Keep it no longer, as it keeps their tensors alive."""

    def __init__(self) -> None:
        self._roots: dict[str, Any] = {}
        for frame in script_frames():
            self._roots.setdefault(str(frame.f_globals.get("__name__")), frame.f_globals)
            self._roots.setdefault(root_of(frame), frame)
        self._fields: dict[Place, Mapping[Any, Any]] = {}

    def fields(self, place: Place) -> Mapping[Any, Any]:
        """Return the variables of the object at a place."""
        if place not in self._fields:
            self._fields[place] = {} if (holder := self.get(place)) is UNKNOWN else fields(holder)
        return self._fields[place]

    def get(self, place: Place) -> Any:
        """Return the value at a place, or `UNKNOWN`."""
        if len(place) == 1:
            return self._roots.get(place[0]) or sys.modules.get(place[0], UNKNOWN)
        return self.fields(place[:-1]).get(place[-1], UNKNOWN)

    def set(self, place: Place, value: Any) -> bool:
        """Assign a variable; return False if the script has no such place."""
        holder, name = self.get(place[:-1]), place[-1]
        self._fields.clear()
        if issubclass(type(holder), dict):
            holder[name] = value
        elif type(holder) is FrameType:
            set_local(holder, name, value)
        elif type(holder) is FunctionType and name in (free := holder.__code__.co_freevars) and holder.__closure__:
            holder.__closure__[free.index(name)].cell_contents = value
        elif holder is not UNKNOWN:
            with contextlib.suppress(AttributeError, TypeError):  # an object of another kind has taken the place
                object.__setattr__(holder, name, value)
        return self.get(place) is value


def set_local(frame: FrameType, name: str, value: Any) -> None:
    """Assign a local variable of a running function, as a debugger does."""
    frame.f_locals[name] = value
    if sys.version_info < (3, 13):  # there, `f_locals` is only a copy (PEP 667)
        _locals_to_fast()(frame, 0)


@functools.cache
def _locals_to_fast() -> Any:
    return ctypes.PYFUNCTYPE(None, ctypes.py_object, ctypes.c_int)(("PyFrame_LocalsToFast", ctypes.pythonapi))
