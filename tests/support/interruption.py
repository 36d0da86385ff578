"""Interrupt a function before a chosen line of code, as a kill would, or run something else there."""

from __future__ import annotations

import sys
from collections.abc import Callable
from types import FrameType, ModuleType
from typing import Any

__all__ = ["Interrupted", "before_line", "run_until_line"]


class Interrupted(BaseException):
    pass


def run_until_line(work: Callable[[], object], ordinal: int, *parts: ModuleType | type) -> bool:
    """Run `work`, but stop it before the `ordinal`-th line of `parts` that it executes. Returns True if it ended."""

    def interrupt() -> None:
        raise Interrupted

    try:
        before_line(work, ordinal, interrupt, *parts)
    except Interrupted:
        return False
    return True


def before_line(
    work: Callable[[], object], ordinal: int, meanwhile: Callable[[], None], *parts: ModuleType | type
) -> bool:
    """Run `work`, and call `meanwhile` before the `ordinal`-th line of `parts` that it executes.

    Each part is a module or a class. Returns whether it got there.
    """
    files = {part.__file__ for part in parts if isinstance(part, ModuleType)}
    methods = tuple(f"{part.__qualname__}." for part in parts if isinstance(part, type))
    seen = 0

    def trace(frame: FrameType, event: str, _: Any) -> Any:
        nonlocal seen
        if frame.f_code.co_filename not in files and not frame.f_code.co_qualname.startswith(methods):
            return None
        if event == "line":
            seen += 1
            if seen == ordinal + 1:
                meanwhile()  # not traced itself: Python does not trace within a trace function
        return trace

    before = sys.gettrace()
    sys.settrace(trace)
    try:
        work()
    finally:
        sys.settrace(before)
    return seen > ordinal
