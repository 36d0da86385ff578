"""Keep a script's early stopping from counting the epochs that the script skips.

A restarted script validates the same model after each epoch that the run has trained already. Early stopping would take
that for a plateau, and leave the loop before the script has trained again. So in a loop that early stopping can end,
these statements do nothing while the script repeats itself:

    waited += 1                      waited += 0 if REPEATS else 1
    stopper(loss)                    False if REPEATS else stopper(loss)
    if stopper.step(loss): break     if False if REPEATS else stopper.step(loss): break

The `break` itself stays. Early stopping of another form may therefore still leave the loop, which the node reports as
an error. If the `break` were held back, too, the script would instead stop silently after its first real epoch.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from adpsgd_node.source.scope import Guards, guards_of_exits
from adpsgd_node.source.syntax import Loop, assigned, incremented, is_variable, located, reset, variables

_STOPPER = re.compile(r"stop|patience|\bes\b", re.IGNORECASE)
"""Matches the name of a function or object that does early stopping. Any other call may train, or set the rate."""


def rewrite(loop: Loop, repeats: Callable[[], ast.expr]) -> None:
    """Rewrite the early stopping of a loop, if it has any. repeats: returns a new expression for `REPEATS`."""
    conditions = _conditions(loop)
    tested = {name for test, _ in conditions for name in variables(test)}
    neutral: dict[ast.AST, object] = {}
    for statement, _ in _statements(loop.body):
        if (found := incremented(statement)) is not None:
            if ast.unparse(found[0]) in tested and _counts_waiting(ast.unparse(found[0]), loop):
                neutral[found[1]] = 0
        elif isinstance(statement, ast.Assign) and isinstance(statement.value, ast.IfExp):
            counters = tested.intersection(assigned([statement])).difference(variables(statement.value.test))
            neutral |= dict.fromkeys(_amounts(statement.value, counters), 0)
        elif isinstance(statement, ast.Expr) and _is_stopper(statement.value) and _feeds(statement.value, tested):
            neutral[statement.value] = False
    neutral |= {part: False for guard in conditions for part in _true_parts(*guard) if _is_stopper(part)}
    if neutral:
        _Neutralizer(neutral, repeats).generic_visit(loop)


def _conditions(loop: Loop) -> Guards:
    """Return the conditions under which a loop ends, also through a flag such as `stop = stopper(loss)`."""
    direct = [guard for guards in guards_of_exits(loop, set()) for guard in guards]
    flags = {ast.unparse(part) for guard in direct for part in _true_parts(*guard) if is_variable(part)}
    conditions = [guard for guards in guards_of_exits(loop, flags) for guard in guards]
    assignments = (statement for statement, _ in _statements(loop.body) if isinstance(statement, ast.Assign))
    return conditions + [(one.value, True) for one in assignments if ast.unparse(one.targets[0]) in flags]


def _true_parts(test: ast.expr, truth: bool) -> Iterator[ast.expr]:
    """Yield the parts of a test that give it the value `truth` by being true, as `done` does for `not done`, False."""
    match test:
        case ast.BoolOp(_, values):
            yield from (part for value in values for part in _true_parts(value, truth))
        case ast.UnaryOp(ast.Not(), operand):
            yield from _true_parts(operand, not truth)
        case _ if truth:
            yield test


def _statements(nodes: Iterable[ast.AST], tests: tuple[ast.expr, ...] = ()) -> Iterator[tuple[Any, tuple[Any, ...]]]:
    """Yield the statements in a loop, each with the tests around it.

    An inner `while` loop is not entered, as it might never end if one of its counters stood still.
    """
    for node in nodes:
        if isinstance(node, ast.If):
            yield from _statements([*node.body, *node.orelse], (*tests, node.test))
        elif isinstance(node, ast.For | ast.With | ast.Try):
            yield from _statements(node.body, tests)
        else:
            yield node, tests


def _counts_waiting(variable: str, loop: Loop) -> bool:
    """Return whether a counter is set back by a test of something else, as that of an improvement is."""
    around = (tests for statement, tests in _statements(loop.body) if variable in reset([statement]))
    return any(tests and all(variable not in variables(test) for test in tests) for tests in around)


def _amounts(choice: ast.IfExp, counters: set[str]) -> Iterator[ast.expr]:
    """Yield what is added to these counters in an expression such as `0 if improved else waited + 1`."""
    for node in ast.walk(choice):
        match node:
            case ast.BinOp(counter, ast.Add() | ast.Sub(), amount) if ast.unparse(counter) in counters:
                yield amount


def _is_stopper(expression: ast.expr) -> bool:
    return isinstance(expression, ast.Call) and _STOPPER.search(ast.unparse(expression.func)) is not None


def _feeds(call: Any, tested: set[str]) -> bool:
    """Return whether a call is of an object that the loop tests, as `stopper(loss)` is for `if stopper.done`."""
    objects = {ast.unparse(call.func), ast.unparse(getattr(call.func, "value", call.func))}
    return any(name.rpartition(".")[0] in objects for name in tested)


class _Neutralizer(ast.NodeTransformer):
    """Gives each of some expressions another value while the script repeats itself."""

    def __init__(self, neutral: dict[ast.AST, object], repeats: Callable[[], ast.expr]) -> None:
        self._neutral, self._repeats = neutral, repeats

    def visit(self, node: Any) -> Any:
        if node not in self._neutral:
            return self.generic_visit(node)
        return located(ast.IfExp(self._repeats(), ast.Constant(self._neutral[node]), node), node)  # type: ignore[arg-type]
