"""Read from a function's source which loops it has, and at which value of a counter it leaves them."""

from __future__ import annotations

import ast
import copy
import functools
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from types import CodeType
from typing import Any, NamedTuple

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


class Guard(NamedTuple):
    """A test on the way out of a loop."""

    test: ast.expr
    truth: bool
    """The value that the test must have."""
    branch: range = range(0)
    """The lines that run only with that value."""


Guards = list[Guard]


@dataclass(frozen=True, slots=True, eq=False)
class Exit:
    """A condition under which the script leaves a loop."""

    conditions: tuple[Guard, ...]
    varying: frozenset[str]
    """The variables that the loop changes."""
    line: int

    @property
    def variables(self) -> list[str]:
        """The variables that the conditions compare with a limit."""
        return [name for guard in self.conditions for name in _limited(guard.test)]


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
        direct = [guards for guards in guards_of_exits(loop, flags) if guards]
        assignments = Counter(assigned(around[:1]))
        by_flags = [found for guards in direct for found in _through_flags(loop, guards, assignments)]
        return [
            Exit(tuple(one._replace(test=self.inlined(one.test)) for one in guards), varying, guards[-1].test.lineno)
            for guards in (*direct, *by_flags)
        ]


def guards_of_exits(loop: Loop, flags: set[str]) -> list[Guards]:
    """Return the conditions of each way out of a loop. flags: variables whose assignment ends the loop, too."""
    header = [[Guard(loop.test, False)]] if isinstance(loop, ast.While) else []
    return [*header, *_guards(loop.body, flags, [], breaks=True)]


def _guards(statements: Sequence[ast.stmt], flags: set[str], outer: Guards, *, breaks: bool) -> Iterator[Guards]:
    """Yield the conditions under which each of these statements leaves the loop.

    flags: the variables in the conditions of the `while` loops around the statements.
    breaks: whether a `break` among the statements leaves that loop, and not one inside it.
    """
    for node in statements:
        match node:
            case ast.If(test, body, orelse):
                yield from _guards(body, flags, [*outer, Guard(test, True, _lines_of(body))], breaks=breaks)
                yield from _guards(orelse, flags, [*outer, Guard(test, False, _lines_of(orelse))], breaks=breaks)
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


def _lines_of(statements: Sequence[ast.stmt]) -> range:
    return range(statements[0].lineno, (statements[-1].end_lineno or 0) + 1) if statements else range(0)


def _through_flags(loop: Loop, way_out: Guards, assignments: Counter[str]) -> Iterator[Guards]:
    """Yield the conditions of a way out that tests a flag, with those under which the same round sets that flag.

    An example is `if step >= limit: done = True`, and further down `if done: break`.

    assignments: how often the loop, or one around it, assigns each variable.
    """
    for flag in dict.fromkeys(name for guard in way_out for name in variables(guard.test)):
        if assignments[flag] != 1:
            continue
        once_set = [guard._replace(test=_WithTrue(flag).visit(copy.deepcopy(guard.test))) for guard in way_out]
        for setting in _guards_of_flag(loop.body, flag, []):
            if setting and setting[-1].branch.stop <= way_out[-1].test.lineno:
                yield [*once_set, *setting]


def _guards_of_flag(statements: Sequence[ast.stmt], flag: str, outer: Guards) -> Iterator[Guards]:
    """Yield the conditions under which these statements set a variable to True."""
    for node in statements:
        match node:
            case ast.If(test, body, orelse):
                yield from _guards_of_flag(body, flag, [*outer, Guard(test, True, _lines_of(body))])
                yield from _guards_of_flag(orelse, flag, [*outer, Guard(test, False, _lines_of(orelse))])
            case ast.With(_, body) | ast.Try(body):
                yield from _guards_of_flag(body, flag, outer)
            case ast.Assign([target], ast.Constant(True)) if ast.unparse(target) == flag:
                yield outer


class _WithTrue(ast.NodeTransformer):
    """Replaces a variable by True."""

    def __init__(self, variable: str) -> None:
        self._variable = variable

    def visit(self, node: ast.AST) -> Any:
        if is_variable(node) and ast.unparse(node) == self._variable:
            return ast.copy_location(ast.Constant(True), node)
        return self.generic_visit(node)


def _limited(expression: ast.expr) -> list[str]:
    """Return the variables that a condition compares with a limit, or tests for 0 as in `while steps_left:`."""
    if isinstance(expression, ast.BoolOp | ast.UnaryOp):
        return [name for one in ast.iter_child_nodes(expression) if isinstance(one, ast.expr) for name in _limited(one)]
    is_limit = is_variable(expression) or (isinstance(expression, ast.Compare) and not modulo_in(expression))
    return variables(expression) if is_limit else []


@functools.cache
def end_condition(way_out: Exit, variable: str, step_line: int, *, rising: bool) -> ast.expr:
    """Return an expression that holds for the counter `variable` from the value on at which it takes this way out.

    What else the loop changes, such as the loss, is taken not to end the loop. So `step > 100 and loss < 0.1` never
    holds, and `step > 100 or loss < 0.1` holds from 101 on.

    step_line: the line that makes the step. A test around that line, as for accumulation, holds in each step.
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

    deciding = (one for one in way_out.conditions if step_line not in one.branch or variable in variables(one.test))
    return ast.BoolOp(ast.And(), [ast.Constant(True), *(condition(one.test, one.truth) for one in deciding)])


@functools.cache
def scope_of(code: CodeType, file: str) -> Scope | None:
    """Return the source of a function's or module's code; None if it cannot be read.

    file: the code's file. Equal code in two files compares as equal, so the code alone would not do as a key.
    """
    node = tree_of(file) if code.co_name == "<module>" else function_at(code)
    return None if node is None else Scope(node, file)
