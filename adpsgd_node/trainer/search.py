"""Search the heap and the stack of the script's process for what torch does not tell.

An optimizer does not refer to its schedulers, a parameter not to its module, and a sampler not to its loader. All code
that finds such objects by a search stands here, as it is the first suspect when the wrong object is found.
"""

from __future__ import annotations

import gc
import inspect
from collections.abc import Iterator
from itertools import islice
from types import FrameType
from typing import Any, TypeVar

MAX_CALLERS = 8
"""Most objects that `callers` returns."""

T = TypeVar("T")


def instances_of(kind: type[T]) -> list[T]:
    """Return all objects of this class in the process. Takes some tenths of a second in a large script."""
    # Unlike `isinstance`, this does not read `__class__`, which makes proxies and lazy modules run code.
    return [one for one in gc.get_objects() if issubclass(type(one), kind)]


def frames() -> Iterator[FrameType]:
    """Yield the frames of the stack, the innermost first."""
    frame = inspect.currentframe()
    while frame is not None:
        yield frame
        frame = frame.f_back


def callers() -> list[Any]:
    """Return the objects whose methods have led to the calling method, the innermost first."""
    methods = (one for one in frames() if one.f_code.co_argcount and one.f_code.co_varnames[0] == "self")
    return [frame.f_locals.get("self") for frame in islice(methods, 1, MAX_CALLERS + 1)]
