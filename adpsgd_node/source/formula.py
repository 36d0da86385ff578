"""Turn an expression of the script into a function of its counter, to learn its result for values yet to come.

`step + 1 >= args.max_steps` becomes `lambda n: n + 1 >= 500`. The parts without the counter are evaluated once, in
the script's frame. See `values` for what they may contain.
"""

from __future__ import annotations

import ast
import contextlib
import copy
import functools
import numbers
from collections.abc import Callable, Mapping, Sequence, Set
from typing import Any

from adpsgd_node.source.syntax import called_name, is_variable, variables, walk
from adpsgd_node.source.values import Namespace, is_own, value_of

MAX_ITEMS = 100_000
"""Most items of a collection in a test such as `step in milestones`."""

_PURE_CALLS = frozenset(
    {"len", "int", "float", "bool", "min", "max", "abs", "round", "range", "ceil", "floor", "get", "getattr", "hasattr"}
)
_IMPURE = (ast.NamedExpr, ast.Await, ast.Yield, ast.YieldFrom, ast.Lambda, ast.comprehension)
_COUNTER = "_n"


def is_pure(expression: ast.AST) -> bool:
    """Return whether an expression has only arithmetic and look-ups, as far as its spelling shows."""
    return not any(
        isinstance(node, _IMPURE) or (isinstance(node, ast.Call) and called_name(node) not in _PURE_CALLS)
        for node in ast.walk(expression)
    )


def is_formula(expression: ast.expr, variable: str) -> bool:
    """Return whether an expression does only arithmetic on a variable, as `step % self.interval()` does on `step`."""
    calls = (one for one in ast.walk(expression) if isinstance(one, ast.Call) and variable in variables(one))
    return all(map(is_pure, calls)) and not any(isinstance(one, _IMPURE) for one in ast.walk(expression))


def as_numbers(value: Any) -> Any:
    """Return a number as one of Python, a collection as the set of its numbers, and None for anything else."""
    kind = type(value)
    if kind in (bool, range):
        return value
    if issubclass(kind, numbers.Real):  # numpy's numbers are among them, but no tensor is
        return int(value) if issubclass(kind, numbers.Integral) else float(value)
    is_collection = kind.__module__ == "numpy" or issubclass(kind, Sequence | Set | Mapping)
    if is_collection and not any(is_own(getattr(kind, name, None)) for name in ("__iter__", "__getitem__", "__len__")):
        with contextlib.suppress(Exception):  # a library's collection may raise anything
            if len(value) <= MAX_ITEMS:
                return frozenset(one for one in value if isinstance(one, numbers.Real))
    return None


class Formula:
    """One expression as a function of one variable in it."""

    def __init__(self, expression: ast.expr, variable: str) -> None:
        """expression: one for which `is_formula` holds."""
        self._variable = variable
        self._constants: list[ast.expr] = []
        body = ast.unparse(self._split(copy.deepcopy(expression)))
        names = "".join(f"_c{number}, " for number in range(len(self._constants)))
        self._bind = eval(f"lambda {names}: lambda {_COUNTER}: {body}", {})  # noqa: S307 - it sees only numbers

    def constants(self, namespace: Namespace) -> tuple[Any, ...]:
        """Return the present values of the parts without the variable."""
        return tuple(as_numbers(value_of(one, namespace)) for one in self._constants)

    def function(self, constants: tuple[Any, ...]) -> Callable[[int], object]:
        """Return the function of the counter, for which an error counts as False."""
        evaluate = self._bind(*constants)

        def holds(value: int) -> object:
            try:
                return evaluate(value)
            except (ArithmeticError, TypeError, ValueError, NameError, AttributeError):  # as for `step % None`
                return False

        return holds

    def _split(self, node: Any) -> Any:
        """Replace the variable by the function's argument, and each largest part without it by a constant."""
        if not isinstance(node, ast.expr) or isinstance(node, ast.Constant):
            return node
        if self._variable not in variables(node):
            self._constants.append(node)
            return ast.Name(f"_c{len(self._constants) - 1}")
        if is_variable(node):
            return ast.Name(_COUNTER)
        for field, value in ast.iter_fields(node):
            if field != "func":
                setattr(node, field, list(map(self._split, value)) if isinstance(value, list) else self._split(value))
        return node


formula_of = functools.cache(Formula)
"""Returns the `Formula` for an expression and a variable, and keeps it."""


def inlined(expression: ast.expr, definitions: Mapping[str, ast.expr]) -> ast.expr:
    """Return a copy of an expression in which names are replaced by their definitions, as `last` by `step == 100`."""

    def replaced(node: Any, within: frozenset[str]) -> Any:
        if isinstance(node, ast.Name) and node.id in definitions and node.id not in within and len(within) < 3:
            return replaced(definitions[node.id], within | {node.id})
        if isinstance(node, list):
            return [replaced(one, within) for one in node]
        if not isinstance(node, ast.AST):
            return node
        new = copy.copy(node)
        for field, value in ast.iter_fields(node):
            setattr(new, field, replaced(value, within))
        return new

    result: ast.expr = replaced(expression, frozenset())
    return result


def modulo_in(expression: ast.AST) -> ast.BinOp | None:
    """Return the outermost `a % k` in an expression; None if it has none."""
    return next((one for one in walk([expression]) if isinstance(getattr(one, "op", None), ast.Mod)), None)
