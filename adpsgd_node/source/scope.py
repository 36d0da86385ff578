"""Read from a function's source which loops it has, and at which value of a counter it leaves them."""

from __future__ import annotations

import ast
import functools
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from types import CodeType

from adpsgd_node.source.formula import inlined, is_formula, is_pure, modulo_in
from adpsgd_node.source.syntax import (
    Function,
    Loop,
    assigned,
    called_name,
    function_at,
    is_variable,
    tree_of,
    variables,
    walk,
)

AROUND_TRAINING: set[ast.AST] = set()
"""The loops and functions of which one round or call has the run's whole training; see `outer_loops`."""
WAITING_OPTIMIZERS: set[int] = set()
"""The `id` of each optimizer whose first step ends the present training."""


@dataclass(frozen=True, slots=True, eq=False)
class Exit:
    """A condition under which the script leaves a loop."""

    conditions: tuple[tuple[ast.expr, bool], ...]
    """The expressions that decide, each with the truth value that it must have."""
    varying: frozenset[str]
    """The variables that the loop changes."""
    line: int

    @property
    def variables(self) -> list[str]:
        """The variables that the conditions compare with a limit."""
        return [name for expression, _ in self.conditions for name in _limited(expression)]


class Scope:
    """The source of one function, or of a module's own statements."""

    def __init__(self, node: ast.Module | Function, file: str) -> None:
        self.node, self.file = node, file
        self.loops: list[Loop] = [one for one in walk(node.body) if isinstance(one, ast.For | ast.While)]
        self.lines = {one.lineno for one in walk(node.body) if isinstance(one, ast.stmt)}
        """The first lines of the scope's own statements."""
        arguments = () if isinstance(node, ast.Module) else ast.walk(node.args)
        self.parameters = [one.arg for one in arguments if isinstance(one, ast.arg)]
        self.definitions = functools.cache(self._definitions)
        self.exits = functools.cache(self._exits)

    def loops_at(self, line: int) -> list[Loop]:
        """Return the loops whose header or body has this line, the outermost first; none of `AROUND_TRAINING`."""
        around = (loop for loop in self.loops if loop.lineno <= line <= (loop.body[-1].end_lineno or 0))
        return [loop for loop in around if loop not in AROUND_TRAINING]

    def statement_at(self, line: int) -> ast.stmt:
        """Return the innermost statement that has this line."""
        statements = (one for one in walk(self.node.body) if isinstance(one, ast.stmt))
        around = [one for one in statements if one.lineno <= line <= (one.end_lineno or 0)]
        return around[-1] if around else ast.Pass(lineno=line, end_lineno=line)

    def inlined(self, expression: ast.expr) -> ast.expr:
        """Return an expression with the definitions of the names that its loop, or else its function, computes."""
        loops = self.loops_at(expression.lineno)
        return inlined(expression, self.definitions(loops[0] if loops else self.node))

    def _definitions(self, region: Loop | ast.Module | Function) -> dict[str, ast.expr]:
        """Return the names that a loop or function assigns exactly once, each with its expression."""
        counts = Counter([*assigned(region.body), *self.parameters])
        found = {}
        for node in walk(region.body):
            match node:
                case ast.Assign([ast.Name(name)], value) | ast.AnnAssign(ast.Name(name), _, ast.expr() as value):
                    # `done = True` is a flag, which has that value only once its statement has run.
                    if counts[name] == 1 and not isinstance(value, ast.Constant) and name not in variables(value):
                        found[name] = value
        # A name that a call has computed is better read than computed again, unless a test hides behind that name.
        return {name: value for name, value in found.items() if is_pure(value) or isinstance(value, ast.BoolOp)}

    def _exits(self, loop: Loop) -> list[Exit]:
        """Return the ways out of a loop: its condition, `break`, `return`, `sys.exit` and flags such as `done`."""
        around = self.loops_at(loop.lineno)
        varying = frozenset(assigned(around[:1]))
        flags = {name for one in around if isinstance(one, ast.While) for name in variables(one.test)}
        return [
            Exit(tuple((self.inlined(test), truth) for test, truth in guards), varying, guards[-1][0].lineno)
            for guards in guards_of_exits(loop, flags)
            if guards
        ]


Guards = list[tuple[ast.expr, bool]]
"""Tests, each with the value that it must have."""


def guards_of_exits(loop: Loop, flags: set[str]) -> list[Guards]:
    """Return the conditions of each way out of a loop. flags: variables whose assignment ends the loop, too."""
    header = [[(loop.test, False)]] if isinstance(loop, ast.While) else []
    return [*header, *_guards(loop.body, flags, [], breaks=True)]


def _guards(statements: Sequence[ast.stmt], flags: set[str], outer: Guards, *, breaks: bool) -> Iterator[Guards]:
    """Yield the conditions under which each of these statements leaves the loop.

    flags: the variables in the conditions of the `while` loops around the statements.
    breaks: whether a `break` among the statements leaves that loop, and not one inside it.
    """
    for node in statements:
        match node:
            case ast.If(test, body, orelse):
                yield from _guards(body, flags, [*outer, (test, True)], breaks=breaks)
                yield from _guards(orelse, flags, [*outer, (test, False)], breaks=breaks)
            case ast.With(_, body) | ast.Try(body):
                yield from _guards(body, flags, outer, breaks=breaks)
            case ast.Break() if breaks:
                yield outer
            case ast.Assign([target], ast.Constant(bool())) if ast.unparse(target) in flags:
                yield outer
            case ast.Expr(ast.Call() as call) if called_name(call) in ("exit", "quit"):
                yield outer
            case ast.Raise(error) if error is not None and "SystemExit" in ast.unparse(error):
                yield outer
            case ast.Return():
                yield outer


def _limited(expression: ast.expr) -> list[str]:
    """Return the variables that a condition compares with a limit, or tests for 0 as in `while steps_left:`."""
    if isinstance(expression, ast.BoolOp | ast.UnaryOp):
        return [name for one in ast.iter_child_nodes(expression) if isinstance(one, ast.expr) for name in _limited(one)]
    is_limit = is_variable(expression) or (isinstance(expression, ast.Compare) and not modulo_in(expression))
    return variables(expression) if is_limit else []


@functools.cache
def end_condition(way_out: Exit, variable: str, *, rising: bool) -> ast.expr:
    """Return an expression that holds for the counter `variable` from the value on at which it takes this way out.

    What else the loop changes, such as the loss, is taken not to end the loop. So `step > 100 and loss < 0.1` never
    holds, and `step > 100 or loss < 0.1` holds from 101 on.
    """

    def condition(node: ast.expr, truth: bool) -> ast.expr:
        match node:
            case ast.BoolOp(kind, values):
                is_and = isinstance(kind, ast.And) == truth
                return ast.BoolOp(ast.And() if is_and else ast.Or(), [condition(one, truth) for one in values])
            case ast.UnaryOp(ast.Not(), operand):
                return condition(operand, not truth)
        names = variables(node)
        is_plain = is_formula(node, variable) if variable in names else is_pure(node)
        if not is_plain or not way_out.varying.isdisjoint(set(names) - {variable}):
            return ast.Constant(False)
        if variable in names and modulo_in(node):  # the loop tests its limit only now and then
            return ast.Constant(True)
        if is_variable(node) and variable in names:
            node = ast.Compare(node, [ast.NotEq()], [ast.Constant(0)])
        match node:
            case ast.Compare(left, [ast.Eq() | ast.NotEq() as sign], [right]) if variable in names:
                if isinstance(sign, ast.Eq) != truth:
                    return ast.Constant(True)
                return ast.Compare(left, [ast.GtE() if (variable in variables(left)) == rising else ast.LtE()], [right])
        tested = ast.Call(ast.Name("bool"), [node], [])
        return tested if truth else ast.UnaryOp(ast.Not(), tested)

    return ast.BoolOp(ast.And(), [ast.Constant(True), *(condition(*each) for each in way_out.conditions)])


@functools.cache
def scope_of(code: CodeType, file: str) -> Scope | None:
    """Return the source of a function's or module's code; None if it cannot be read.

    file: the code's file. Equal code in two files compares as equal, so the code alone would not do as a key.
    """
    node = tree_of(file) if code.co_name == "<module>" else function_at(code)
    return None if node is None else Scope(node, file)
