"""Recognize the ways in which a script's source reads its next batch, for `--batches` and for the advice to use it."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator

from adpsgd_node.source.syntax import called_name

_READS = re.compile(
    r"_*next(_\w*)?|(get|read|load|sample|fetch|take|draw)(_next\w*|_(\w+_)?(batch|data))?|(train_)?batch",
    re.IGNORECASE,
)
"""Names of methods that return the next batch, unlike `reset`, `state_dict` or `get_batch_size`."""
_PASS_ON = ("enumerate", "iter", "tqdm", "islice", "cycle", "track")
"""Functions that yield the items of their first argument."""
_FOR_EVALUATION = re.compile("(?<![a-z])(e?val(?!ue)|test)", re.IGNORECASE)


def is_variable(node: ast.AST) -> bool:
    """Return whether an expression is a name, or an attribute or item of one."""
    return isinstance(node, ast.Name) or (isinstance(node, ast.Attribute | ast.Subscript) and is_variable(node.value))


def reader_of(call: ast.Call) -> ast.expr | None:
    """Return `x` for `next(x)` and for a call such as `x.next_batch()`; else None."""
    match call:
        case ast.Call(ast.Name("next"), [reader, *_]):
            return reader
        case ast.Call(ast.Attribute(reader, method)) if _READS.fullmatch(method):
            return reader
    return None


def iterated(node: ast.expr) -> ast.expr:
    """Return `x` for `x`, `enumerate(x)`, `tqdm(x)`, `zip(range(n), x)` and the like."""
    if not isinstance(node, ast.Call) or not node.args:
        return node
    if called_name(node) == "zip":  # other data in the same `zip` would no longer belong to the batches of `x`
        data = [one for one in node.args if not (isinstance(one, ast.Call) and _counts(one))]
        return iterated(data[0]) if len(data) == 1 else node
    return iterated(node.args[0]) if called_name(node) in _PASS_ON else node


def likely_reader(scope: ast.AST, line: int) -> str:
    """Return the variable from which the loops around a line seem to read their batches; empty if there is none."""
    names = (ast.unparse(one) for one in _readers(scope, line) if is_variable(one))
    return next((name for name in names if not _FOR_EVALUATION.search(name)), "")


def _readers(scope: ast.AST, line: int) -> Iterator[ast.expr]:
    """Yield what may be the reader of the loops around a line, the most likely first."""
    loops = [one for one in ast.walk(scope) if isinstance(one, ast.For | ast.While)]
    loops = [loop for loop in reversed(loops) if loop.lineno <= line <= (loop.end_lineno or 0)]
    calls = [one for loop in loops for one in ast.walk(loop) if isinstance(one, ast.Call)]
    yield from (reader for call in calls if "next" in called_name(call) and (reader := reader_of(call)))
    yield from (
        call.func for call in calls if called_name(call).endswith("batch") and _READS.fullmatch(called_name(call))
    )
    for loop in loops:
        if isinstance(loop, ast.For):
            source = iterated(loop.iter)
            yield source.func if isinstance(source, ast.Call) and not _counts(source) and not _zips(source) else source


def _counts(call: ast.Call) -> bool:
    return called_name(call) in ("range", "trange", "count")


def _zips(call: ast.Call) -> bool:
    return called_name(call) == "zip"
