"""Search the heap and the stack of the script's process for objects to which torch keeps no reference.

An optimizer does not refer to its schedulers, nor a parameter to its module, nor a sampler to its loader. All code that
finds such objects by a search is in this module, as it is the first suspect when the wrong object is found.
"""

from __future__ import annotations

import dis
import gc
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from types import CodeType, FrameType, FunctionType, ModuleType
from typing import Any, TypeVar

import torch
from torch.utils.data import DataLoader

from adpsgd_node.source.frames import frames, is_of_script, local_variables
from adpsgd_node.system.source_files import is_installed

MAX_CALLERS = 8
"""Most objects that `callers` returns."""
FEW_CLASSES = 64
"""Up to so many classes, the collector finds their objects sooner than a loop over the heap does."""
MAX_ITEMS = 1000
"""A container with more items is taken for data, and is not searched."""

T = TypeVar("T")


def instances_of(kind: type[T]) -> list[T]:
    """Return all objects of a class that is written in Python. Takes some tenths of a second in a large script."""
    kinds = [kind]
    for known in kinds:
        kinds += type.__subclasses__(known)
    things = gc.get_referrers(*kinds) if len(kinds) <= FEW_CLASSES else gc.get_objects()  # each refers to its class
    # Unlike `isinstance`, this does not read `__class__`, which makes proxies and lazy modules run code.
    return [one for one in things if issubclass(type(one), kind)]


def instances_where(accepts: Callable[[type], bool]) -> list[Any]:
    """Like `instances_of`, for all classes that `accepts` returns True for. It is asked once for each class."""
    things = gc.get_objects()
    kinds = {key for key, kind in {id(kind): kind for kind in map(type, things)}.items() if accepts(kind)}
    return [one for one in things if id(type(one)) in kinds]


def own_instances(kind: type[T]) -> list[T]:
    """Return the objects of exactly this class, which must be written in Python: each refers to its class."""
    return [one for one in gc.get_referrers(kind) if type(one) is kind]


def script_variables() -> list[Any]:
    """Return the values of the variables that the script's running functions see."""
    variables: list[Any] = []
    for frame in filter(is_of_script, frames()):
        variables += local_variables(frame).values()
        variables += () if _is_of_library(frame.f_code.co_filename) else frame.f_globals.values()
    return variables


def objects_near(roots: Iterable[Any], most: int, *, not_inside: tuple[type, ...] = ()) -> Iterator[Any]:
    """Yield at most so many of the objects that these lead to, the nearest first. No code of the script runs."""
    queue, seen = deque(roots), set[int]()
    while queue and len(seen) < most:
        if id(thing := queue.popleft()) not in seen:
            seen.add(id(thing))
            yield thing
            queue += () if issubclass(type(thing), not_inside) else _parts_of(thing)


def _parts_of(thing: Any) -> Iterable[Any]:
    kind = type(thing)
    if issubclass(kind, ModuleType):
        file = vars(thing).get("__file__")
        return vars(thing).values() if file and not _is_of_library(file) else ()
    if kind is FunctionType:
        own = () if _is_of_library(thing.__code__.co_filename) else thing.__globals__.values()
        return (*own, *(thing.__closure__ or ()), *(thing.__defaults__ or ()))
    if issubclass(kind, type):
        return [one for one in vars(thing).values() if type(one) is not FunctionType or thing.__module__ == "__main__"]
    if issubclass(kind, torch.Tensor | DataLoader | FrameType) or str(kind.__module__).startswith("adpsgd_node."):
        return ()
    return gc.get_referents(thing) if kind not in (list, tuple, dict, set) or len(thing) <= MAX_ITEMS else ()


def _is_of_library(file: str) -> bool:
    return is_installed(file) or file.startswith("<frozen")


def script_level() -> int:
    """Return the `stacklevel` with which a warning of the calling function shows the script's own line."""
    for level, frame in enumerate(frames(), -1):  # -1 is `frames` itself, 0 this function, and 1 its caller
        if is_of_script(frame):
            return level
    return 1


def callers() -> list[Any]:
    """Return the `self` of each method on the stack, the innermost first, except for the calling method."""
    methods = (one for one in frames() if one.f_code.co_argcount and one.f_code.co_varnames[0] == "self")
    return [frame.f_locals.get("self") for frame in islice(methods, 1, MAX_CALLERS + 1)]


def name_of(thing: object, *, loop_variables: bool = False) -> str:
    """Return the name by which the script refers to `thing`, or an empty string if no variable on the stack holds it.

    The outermost function that has such a variable decides, and of several names the shortest is taken.

    loop_variables: whether the variable of a `for` loop counts. By default it does not: after
        `for net in (generator, critic):`, `net` is not a name of the critic, and it is unset on a node that has not run
        that loop.
    """
    stack = [one for one in frames() if not str(one.f_globals.get("__name__")).startswith(("adpsgd_node.", "torch."))]
    name = ""
    for frame in stack:
        # A function also sees the loop variables of its module's own code.
        codes = [one.f_code for one in stack if one is frame or one.f_locals is frame.f_globals]
        left_out = {"self", *(() if loop_variables else (key for code in codes for key in _loop_variables(code)))}
        variables = {**frame.f_globals, **frame.f_locals}
        names = (key for key, value in variables.items() if value is thing and key not in left_out)
        name = min(filter(str.isidentifier, names), key=lambda key: (len(key), key), default=name)
    return name


def _loop_variables(code: CodeType) -> Iterator[str]:
    """Yield the variables that the `for` statements of a function or module assign."""
    missing = 0  # values that the latest `for` has yet to assign
    for instruction in dis.get_instructions(code):
        if instruction.opname == "FOR_ITER":
            missing = 1
        elif missing and instruction.opname == "UNPACK_SEQUENCE":
            missing += instruction.argval - 1
        elif missing and instruction.opname.startswith("STORE_"):
            # From Python 3.13 on, one instruction may store two variables, or store one and load another.
            names = instruction.argval if isinstance(instruction.argval, tuple) else (instruction.argval,)
            stored = names[: min(missing, instruction.opname.count("STORE_"))]
            yield from stored
            missing -= len(stored)
