"""Find the script's functions that are running, with their source and their variables."""

from __future__ import annotations

import ast
import functools
import inspect
import sys
from collections import ChainMap
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from types import FrameType
from typing import Any

from adpsgd_node.source.formula import as_numbers
from adpsgd_node.source.scope import Scope, scope_of
from adpsgd_node.source.syntax import Loop, quoted, variables
from adpsgd_node.source.values import UNKNOWN, Namespace, is_optimizer, value_of

MAX_FRAMES = 32
"""Most frames of the script and its libraries that are read, from the innermost on."""

_RUNNER = str(Path(__file__).parents[1] / "auto" / "__main__.py")
_PARSERS = frozenset({"fire", "click", "typer", "hydra", "absl", "jsonargparse", "tyro", "draccus"})
"""Packages that call the script's main function once, although from inside a loop of theirs."""
_BETWEEN = ("adpsgd_node", "torch", "runpy", "queue", "tqdm", "accelerate")
"""Packages whose frames may be on the stack of a training loop, but are not part of the script."""


@dataclass(frozen=True)
class Running:
    """A frame with its source. Keep it no longer than a step, as its variables keep tensors alive."""

    frame: FrameType
    scope: Scope
    line: int

    @classmethod
    def of(cls, frame: FrameType) -> Running | None:
        """Return a frame with its source; None if the source cannot be read."""
        scope = scope_of(frame.f_code, frame.f_code.co_filename)
        return None if scope is None else cls(frame, scope, frame.f_lineno)

    @property
    def module(self) -> str:
        return str(self.frame.f_globals.get("__name__"))

    @property
    def loops(self) -> list[Loop]:
        """The function's loops that are running, the outermost first."""
        return self.scope.loops_at(self.line)

    @property
    def loops_around_step(self) -> list[Loop]:
        """The running loops, without one over the script's optimizers, which is a part of a step."""
        return [loop for loop in self.loops if not self._is_over_optimizers(loop)]

    def _is_over_optimizers(self, loop: Loop) -> bool:
        return isinstance(loop, ast.For) and any(is_optimizer(self.value(name)) for name in variables(loop.target))

    @functools.cached_property
    def statement(self) -> ast.stmt:
        """The innermost statement that is running."""
        return self.scope.statement_at(self.line)

    @functools.cached_property
    def variables(self) -> Namespace:
        """The variables that the function sees. A local one that is not set yet hides a global one of its name."""
        frame = self.frame
        unset = dict.fromkeys(frame.f_code.co_varnames, UNKNOWN)
        return ChainMap(local_variables(frame), unset, frame.f_globals, frame.f_builtins)

    def has(self, file: str, line: int) -> bool:
        """Return whether a statement of this function begins at that line."""
        return file == self.scope.file and line in self.scope.lines

    def place_of(self, line: int) -> str:
        """Return the code and the place of a line, for a message."""
        return f"{quoted(self.scope.file, line)}, {self.scope.file}:{line}"

    def value(self, expression: ast.expr | str) -> Any:
        """Return the value of an expression in this function, or `UNKNOWN`."""
        return value_of(expression, self.variables)

    def number(self, expression: ast.expr | str) -> Any:
        """Like `value`, but return None for what is neither a number nor a collection of numbers."""
        return as_numbers(self.value(expression))


def frames() -> Iterator[FrameType]:
    """Yield the frames of the stack, the innermost first."""
    frame = inspect.currentframe()
    while frame is not None:
        yield frame
        frame = frame.f_back


def is_of_script(frame: FrameType) -> bool:
    """Return whether a frame runs code of the script or its framework, and not of a package in `_BETWEEN`."""
    return str(frame.f_globals.get("__name__")).partition(".")[0] not in _BETWEEN


def script_frames() -> Iterator[FrameType]:
    """Yield the frames of the script and of the libraries that train for it, the innermost first."""
    for frame in frames():
        if frame.f_code.co_filename == _RUNNER:
            return
        if is_of_script(frame) and str(frame.f_globals.get("__name__")).partition(".")[0] not in _PARSERS:
            yield frame


def running_frames() -> list[Running]:
    """Return the `script_frames` whose source can be read, the innermost first."""
    return list(islice(filter(None, map(Running.of, script_frames())), MAX_FRAMES))


def local_variables(frame: FrameType) -> dict[str, Any]:
    """Return a copy of a frame's own variables."""
    snapshot = frame.f_locals
    found = dict(snapshot)
    # Before Python 3.13 a function's frame keeps this snapshot, and with it the activations of the step. The snapshot
    # is emptied unless the script has it, too, from `locals()`.
    if type(snapshot) is dict and frame.f_code.co_flags & inspect.CO_OPTIMIZED and sys.getrefcount(snapshot) <= 3:
        snapshot.clear()
    return found
