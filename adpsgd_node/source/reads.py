"""Recognize the ways in which a script's source reads its next batch, for `--batches`."""

from __future__ import annotations

import ast
import re

from adpsgd_node.source.syntax import called_name

_READS = re.compile(
    r"_*next(_\w*)?|(get|read|load|sample|fetch|take|draw)(_next\w*|_(\w+_)?(batch|data))?|(train_)?batch",
    re.IGNORECASE,
)
"""Names of methods that return the next batch, unlike `reset`, `state_dict` or `get_batch_size`."""
_PASS_ON = ("enumerate", "iter", "tqdm", "islice", "cycle", "track")
"""Functions that yield the items of their first argument."""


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


def _counts(call: ast.Call) -> bool:
    return called_name(call) in ("range", "trange", "count")
