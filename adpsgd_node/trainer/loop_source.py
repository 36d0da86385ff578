"""Read the source of the running training loop, to find habits that give wrong results when nodes share the epochs.

On several nodes, a pass has fewer batches than `len(loader)`, and a script makes only a part of the run's steps. Most
uses of `len(loader)` are harmless, and Python does not tell an object what its length is used for. So the functions
here look at the statements that are on the stack. They evaluate names, but run none of the script's code. They find
the usual spellings, and their results cause warnings only.
"""

from __future__ import annotations

import ast
import functools
import inspect
import linecache
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import chain, islice
from types import FrameType
from typing import Any

from torch.utils.data import DataLoader

from adpsgd_node.trainer.data.order import MAX_WRAPPERS
from adpsgd_node.trainer.search import frames, is_of_script

MAX_FRAMES = 8
"""Most frames of the script and its libraries that are read, from the innermost on."""
MAX_LINES = 20_000
"""Longer files are not read."""

_SCOPES = (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef, ast.Lambda)
_INNER = ("base_dataloader", "_dataloader", "loader", "iterable", "dataset")
"""Attributes in which wrappers keep a loader, and a loader its data set."""
_UNKNOWN: Any = object()


@dataclass(frozen=True, slots=True)
class Found:
    """A place in the script that shows a habit."""

    code: str
    place: str
    """File and line."""
    number: int = 0
    """For a limit of steps, its value."""


@dataclass(frozen=True, slots=True, kw_only=True)
class EpochLength:
    """The ways in which a script may spell the length of an epoch."""

    data: object
    """The training set."""
    numbers: tuple[int, ...]
    """Batches and samples in an epoch, which the script may keep in variables."""

    def is_of_epoch(self, thing: Any) -> bool:
        """Return whether an object is the training set, or a loader over it, perhaps wrapped by Accelerate or tqdm."""
        for _ in range(MAX_WRAPPERS):
            if thing is self.data:
                return True
            inner = (inspect.getattr_static(thing, name, None) for name in _INNER)
            # A wrapper of the script's own may keep the loader under any name.
            loaders = (one for one in _attributes(thing) if isinstance(one, DataLoader))
            thing = next((one for one in chain(inner, loaders) if one is not None), _UNKNOWN)
        return False


def mean_over_epoch(length: EpochLength) -> Found | None:
    """Return where the script divides a sum over the current pass by an epoch's length. Call it at the pass's end."""
    for frame in _script_frames():
        summed = {ast.unparse(target) for target in _changed_by(frame.statement)}
        inside = set(_walk(frame.statement.body)) if isinstance(frame.statement, ast.For) else set()
        for node in _walk(frame.scope.body):
            if not isinstance(node, ast.BinOp | ast.AugAssign) or not isinstance(node.op, ast.Div):
                continue
            total, divisor = (node.left, node.right) if isinstance(node, ast.BinOp) else (node.target, node.value)
            if node in inside or node.lineno < frame.statement.lineno or not frame.is_length(divisor, length):
                continue
            is_of_pass = any(isinstance(part, ast.expr) and ast.unparse(part) in summed for part in ast.walk(total))
            if is_of_pass or frame.statement.lineno <= node.lineno <= (frame.statement.end_lineno or 0):
                return frame.found(node)
    return None


def epoch_by_length(length: EpochLength) -> Found | None:
    """Return where the script takes a fixed number of batches as an epoch. Call it at the end of a pass."""
    for frame in _script_frames():
        for loop in frame.loops:
            if isinstance(loop, ast.While):  # as in the engine of ignite
                uses = (node for node in _walk(loop.body) if getattr(node, "attr", "") == "epoch_length")
            else:
                uses = (one for one in _range_end(loop) if not _counts_epochs(loop))
            if use := next((use for use in uses if frame.is_length(use, length)), None):
                return frame.found(use)
    return None


def limit_of_steps(steps: int) -> Found | None:
    """Return where the script ends its loop by a counter that stands at `steps`, or one before or after."""
    for frame in _script_frames():
        # The counter of an inner loop begins again in each epoch, and limits the epoch, not the training.
        counters = (loop.target for loop in frame.loops[1:] if isinstance(loop, ast.For))
        per_epoch = {ast.unparse(name) for target in counters for name in ast.walk(target) if type(name) is ast.Name}
        for shown, counter, limit in _bounds(frame.loops):
            count, end = frame.value(counter), frame.value(limit)
            counts_steps = type(count) is int and abs(count - steps) <= 1 and ast.unparse(counter) not in per_epoch
            if counts_steps and type(end) is int and end > steps + 1:
                return frame.found(shown, end)
    return None


class _Frame:
    """A frame of the stack, with the syntax around the line that it runs."""

    def __init__(self, frame: FrameType, module: ast.Module) -> None:
        self._variables = {**frame.f_globals, **frame.f_locals}
        self._file, line = frame.f_code.co_filename, frame.f_lineno
        self.scope: Any = module
        """The function that has the line, or the module."""
        self.statement: ast.stmt = ast.Pass(lineno=line, end_lineno=line)
        """The innermost statement that has the line."""
        self.loops: list[ast.For | ast.While] = []
        """The loops of the scope that have the line, the outermost first."""
        for node in ast.walk(module):  # it yields outer nodes before inner ones
            if isinstance(node, ast.stmt) and node.lineno <= line <= (node.end_lineno or 0):
                self.statement = node
                if isinstance(node, _SCOPES):
                    self.scope, self.loops = node, []
                elif isinstance(node, ast.For | ast.While):
                    self.loops.append(node)

    def value(self, node: ast.AST) -> Any:
        """Return the value of a simple expression; `_UNKNOWN` if the script's code would have to run for it."""
        match node:
            case ast.Constant(value):
                return value
            case ast.Name(name):
                return self._variables.get(name, _UNKNOWN)
            case ast.Attribute(owner, name):
                return inspect.getattr_static(self.value(owner), name, _UNKNOWN)
            case ast.Subscript(owner, key) if type(table := self.value(owner)) is dict:
                return table.get(name, _UNKNOWN) if isinstance(name := self.value(key), str | int) else _UNKNOWN
            case ast.Call(ast.Name("len"), [given]) if type(items := self.value(given)) is list:
                return len(items)
        return _UNKNOWN

    def is_length(self, node: ast.AST, length: EpochLength) -> bool:
        """Return whether an expression is the length of an epoch, in batches or samples."""
        match node:
            case ast.Call(ast.Name("float" | "int"), [given]):
                return self.is_length(given, length)
            case ast.Call(ast.Name("len"), [ast.Attribute(owner, "dataset" | "sampler")]):
                return length.is_of_epoch(self.value(owner))
            case ast.Call(ast.Name("len"), [given]):
                return length.is_of_epoch(self.value(given))
            case ast.Name() | ast.Attribute() | ast.Subscript():
                return type(number := self.value(node)) is int and number in length.numbers
        return False

    def found(self, node: ast.expr | ast.stmt, number: int = 0) -> Found:
        return Found(linecache.getline(self._file, node.lineno).strip()[:100], f"{self._file}:{node.lineno}", number)


def _attributes(thing: Any) -> list[Any]:
    """Return the values of an object's own attributes, without running any of its code."""
    try:
        return list(object.__getattribute__(thing, "__dict__").values())
    except AttributeError:
        return []


def _counts_epochs(loop: ast.For) -> bool:
    """Return whether a loop is one over epochs by its name. Its count may happen to equal that of steps or batches."""
    return "epoch" in ast.unparse(loop.target).lower()


def _script_frames() -> Iterator[_Frame]:
    """Yield the frames of the script and its own libraries whose source can be read, the innermost first."""
    for frame in islice(filter(is_of_script, frames()), MAX_FRAMES):
        if (module := _parsed(frame.f_code.co_filename)) is not None:
            yield _Frame(frame, module)


@functools.lru_cache(maxsize=MAX_FRAMES)
def _parsed(file: str) -> ast.Module | None:
    lines = linecache.getlines(file)
    try:
        return ast.parse("".join(lines)) if 0 < len(lines) <= MAX_LINES else None
    except (SyntaxError, ValueError, RecursionError):  # the file has changed, or is a notebook's cell with magics
        return None


def _walk(nodes: list[Any]) -> Iterator[Any]:
    """Yield these nodes and all inside them, without the functions and classes that they define."""
    for node in nodes:
        if not isinstance(node, _SCOPES):
            yield node
            yield from _walk(list(ast.iter_child_nodes(node)))


def _changed_by(statement: ast.stmt) -> Iterator[ast.expr]:
    """Yield the variables that a statement assigns, and the lists to which it appends."""
    for node in _walk([statement]):
        if isinstance(getattr(node, "ctx", None), ast.Store):
            yield node
        elif isinstance(node, ast.Attribute) and node.attr in ("append", "add_"):
            yield node.value


def _range_end(loop: ast.For) -> list[ast.expr]:
    """Return the end of the `range` over which a loop runs, also inside `tqdm`; an empty list for other loops."""
    calls = (node for node in ast.walk(loop.iter) if isinstance(node, ast.Call) and node.args)
    return [call.args[:2][-1] for call in calls if getattr(call.func, "id", "") in ("range", "trange")][:1]


def _bounds(loops: list[ast.For | ast.While]) -> Iterator[tuple[ast.expr, ast.expr, ast.expr]]:
    """Yield each condition that may end these loops, with its counter and its limit."""
    tests = [loop.test for loop in loops if isinstance(loop, ast.While)]
    branches = (node for node in _walk(loops[:1]) if isinstance(node, ast.If))
    tests += (node.test for node in branches if any(type(one) in (ast.Break, ast.Return) for one in _walk(node.body)))
    for node in _walk(tests):
        if isinstance(node, ast.Compare) and len(node.comparators) == 1:
            yield node, node.left, node.comparators[0]
            yield node, node.comparators[0], node.left
    for loop in loops:
        if isinstance(loop, ast.For) and not _counts_epochs(loop):
            yield from ((loop.iter, loop.target, end) for end in _range_end(loop))
