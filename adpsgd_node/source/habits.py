"""Find in the script's source what a branch does, and where a counter is taken for the node's own steps.

What reaches the rate or the loss is not judged here, but traced (`uses`).
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator, Sequence

from adpsgd_node.source.scope import Scope
from adpsgd_node.source.syntax import (
    assigned,
    called_name,
    incremented,
    variables,
    walk,
)


def changes_state(branch: Sequence[ast.stmt]) -> bool:
    """Return whether a branch builds on its earlier runs, as `size *= 2` and `stage += 1` do.

    Statements under a further condition do not count: they are the likes of `patience += 1`.
    """
    # A variable that the branch also starts afresh, such as its validation loss, does not carry over.
    statements = [one for one in walk(branch) if isinstance(one, ast.Assign | ast.AugAssign)]
    fresh = set(assigned(one for one in statements if isinstance(one, ast.Assign) and not _carries_over(one)))
    return any(_carries_over(one) and fresh.isdisjoint(assigned([one])) for one in _unconditional(branch))


def _unconditional(statements: Sequence[ast.stmt]) -> Iterator[ast.stmt]:
    """Yield these statements, and in place of a `for` or `with` statement those inside it."""
    for node in statements:
        yield from _unconditional(node.body) if isinstance(node, ast.For | ast.With) else [node]


def _carries_over(statement: ast.AST) -> bool:
    """Return whether a statement scales a variable, or adds a fixed number to it."""
    found = incremented(statement)
    return _scales(statement) or (found is not None and isinstance(found[1], ast.Constant))


def _scales(statement: ast.AST) -> bool:
    """Return whether a statement multiplies or divides a variable, as `x *= 2` and `x = max(x / 2, least)` do."""
    match statement:
        case ast.AugAssign(_, ast.Mult() | ast.Div() | ast.FloorDiv()):
            return True
        case ast.Assign([target], ast.BinOp(_, ast.Mult() | ast.Div() | ast.FloorDiv()) | ast.Call() as value):
            is_product = any(isinstance(one, ast.Mult | ast.Div | ast.FloorDiv) for one in ast.walk(value))
            return is_product and ast.unparse(target) in variables(value)
    return False


def has_backward(branch: Sequence[ast.stmt]) -> bool:
    """Return whether a branch has a backward pass of its own, as the lazy regularization of a GAN has."""
    return any(isinstance(one, ast.Call) and called_name(one) == "backward" for one in walk(branch))


def misuses(scope: Scope, variable: str, powers: frozenset[ast.expr]) -> Iterator[tuple[int, str]]:
    """Yield the lines that take a counter for the number of the node's own steps, each with what the line does.

    powers: see `Uses.other_powers`.
    """
    sums = {ast.unparse(found[0]) for node in walk(scope.node.body) if (found := incremented(node))} - {variable}
    periods = {
        part: ast.unparse(test.modulo.right)
        for test in scope.tests
        if test.modulo is not None and variable in test.variables
        for part in walk(test.branch)
    }
    for node in walk(scope.node.body):
        match node:
            case ast.BinOp(total, ast.Div(), count) | ast.AugAssign(total, ast.Div(), count):
                is_sum = not sums.isdisjoint(variables(total)) or "sum(" in ast.unparse(total)
                if is_sum and variable in variables(count):
                    yield node.lineno, "divides a sum by it"
                elif is_sum and periods.get(node) == ast.unparse(count):
                    yield node.lineno, "divides a sum by its period"
            case ast.BinOp(_, ast.Pow(), exponent) if variable in variables(exponent) and node in powers:
                # The correction of a smoothed loss soon becomes 1, so a log shows about the same number.
                if not _is_only_shown(node, scope):
                    yield node.lineno, "takes it as an exponent"
            case ast.Subscript(_, index, ast.Store()) if variable in variables(index):
                yield node.lineno, "stores a value at that index"


def _is_only_shown(value: ast.expr, scope: Scope) -> bool:
    """Return whether a value, or the variable that gets it, is printed, and otherwise only put into records."""
    nodes = list(walk(scope.node.body))
    texts = (one for one in nodes if isinstance(one, ast.JoinedStr) or _is_print(one))
    shown = {part for text in texts for part in ast.walk(text)}
    recorded = {entry for one in nodes if isinstance(one, ast.Dict) for entry in one.values}
    reads = {value}
    for node in nodes:
        match node:
            case ast.Assign([ast.Name(name)], result) if value in ast.walk(result):
                names = (one for one in ast.walk(scope.node) if isinstance(one, ast.Name))
                reads = {one for one in names if one.id == name and isinstance(one.ctx, ast.Load)}
    return not reads.isdisjoint(shown) and reads <= shown | recorded


def _is_print(node: ast.AST) -> bool:
    return isinstance(node, ast.Call) and called_name(node) == "print"


def saves(branch: Sequence[ast.stmt]) -> bool:
    """Return whether statements call a function whose name says that it saves something."""
    return any(isinstance(one, ast.Call) and re.search("save|checkpoint", called_name(one)) for one in walk(branch))
