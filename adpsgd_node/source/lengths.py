"""Find where a script that calls `join` relies on `len(loader)`, although its pass is only a part of the epoch.

Most uses of that length are harmless, and Python does not tell an object what its length is used for. So these
functions read the statements that are running. They find only the usual spellings, and cause nothing but warnings.
"""

from __future__ import annotations

import ast
import inspect
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import chain
from typing import Any

from adpsgd_node.source.frames import Running, running_frames
from adpsgd_node.source.loops import is_named_for_epochs, range_bounds
from adpsgd_node.source.syntax import walk
from adpsgd_node.source.values import MAX_WRAPPERS, UNKNOWN, attributes_of

_INNER = ("base_dataloader", "_dataloader", "loader", "iterable", "dataset")
"""Attributes in which wrappers keep a loader, and a loader its data set."""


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
            loaders = (one for one in attributes_of(thing).values() if "dataset" in attributes_of(one))
            thing = next((one for one in chain(inner, loaders) if one is not None), UNKNOWN)
        return False

    def is_given_by(self, node: ast.AST, frame: Running) -> bool:
        """Return whether an expression is the length of an epoch, in batches or samples."""
        match node:
            case ast.Call(ast.Name("float" | "int"), [given]):
                return self.is_given_by(given, frame)
            case ast.Call(ast.Name("len"), [ast.Attribute(owner, "dataset" | "sampler")]):
                return self.is_of_epoch(frame.value(owner))
            case ast.Call(ast.Name("len"), [given]):
                return self.is_of_epoch(frame.value(given))
            case ast.Name() | ast.Attribute() | ast.Subscript():
                return type(number := frame.value(node)) is int and number in self.numbers
        return False


def mean_over_epoch(length: EpochLength) -> str | None:
    """Return where the script divides a sum over the current pass by an epoch's length. Call it at the pass's end."""
    for frame in running_frames():
        summed = {ast.unparse(target) for target in _changed_by(frame.statement)}
        inside = set(walk(frame.statement.body)) if isinstance(frame.statement, ast.For) else set()
        for node in walk(frame.scope.node.body):
            if not isinstance(node, ast.BinOp | ast.AugAssign) or not isinstance(node.op, ast.Div):
                continue
            total, divisor = (node.left, node.right) if isinstance(node, ast.BinOp) else (node.target, node.value)
            if node in inside or node.lineno < frame.statement.lineno or not length.is_given_by(divisor, frame):
                continue
            is_of_pass = any(isinstance(part, ast.expr) and ast.unparse(part) in summed for part in ast.walk(total))
            if is_of_pass or frame.statement.lineno <= node.lineno <= (frame.statement.end_lineno or 0):
                return frame.place_of(node.lineno)
    return None


def epoch_by_length(length: EpochLength) -> str | None:
    """Return where the script takes a fixed number of batches as an epoch. Call it at the end of a pass."""
    for frame in running_frames():
        for loop in frame.loops:
            if isinstance(loop, ast.While):  # as in the engine of ignite
                uses = (node for node in walk(loop.body) if getattr(node, "attr", "") == "epoch_length")
            else:
                uses = (one for one in range_bounds(loop)[-1:] if not is_named_for_epochs(loop.target))
            if use := next((use for use in uses if length.is_given_by(use, frame)), None):
                return frame.place_of(use.lineno)
    return None


def _changed_by(statement: ast.stmt) -> Iterator[ast.expr]:
    """Yield the variables that a statement assigns, and the lists to which it appends."""
    for node in walk([statement]):
        if isinstance(getattr(node, "ctx", None), ast.Store):
            yield node
        elif isinstance(node, ast.Attribute) and node.attr in ("append", "add_"):
            yield node.value
