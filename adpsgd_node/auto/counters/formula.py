"""Turn an expression of the script into a function of its counter, to learn its result for values yet to come.

`(step + 1) % args.every == 0` becomes `lambda n: (n + 1) % 500 == 0`. The parts without the counter are evaluated once,
in the script's frame. They may read variables and attributes, but call none of the script's functions.
"""

from __future__ import annotations

import ast
import contextlib
import copy
import functools
import inspect
import numbers
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence, Set
from types import CodeType, FrameType
from typing import Any

from adpsgd_node.auto.counters.syntax import is_variable, variables, walk
from adpsgd_node.core.loop.reads import called_name

MAX_ITEMS = 100_000
"""Most items of a collection in a test such as `step in milestones`."""

_PURE_CALLS = frozenset(
    {"len", "int", "float", "bool", "min", "max", "abs", "round", "range", "ceil", "floor", "get", "getattr", "hasattr"}
)
_IMPURE = (ast.NamedExpr, ast.Await, ast.Yield, ast.YieldFrom, ast.Lambda, ast.comprehension)
_COUNTER = "_n"

Namespace = tuple[dict[str, Any], dict[str, Any]]
"""The global and the local variables of a frame."""


@contextlib.contextmanager
def namespace_of(frame: FrameType) -> Iterator[Namespace]:
    """Provide the variables of a frame for a `with` block."""
    local = frame.f_locals
    try:
        yield frame.f_globals, local
    finally:
        # Up to Python 3.12, a function's frame keeps this copy of its variables, and with it tensors on the GPU.
        is_copy = sys.version_info < (3, 13) and frame.f_code.co_flags & inspect.CO_OPTIMIZED
        if is_copy and {"locals", "vars", "exec"}.isdisjoint(frame.f_code.co_names):  # else the script may hold it
            local.clear()


def is_pure(expression: ast.AST) -> bool:
    """Return whether an expression can be evaluated once more without any effect."""
    return not any(
        isinstance(node, _IMPURE) or (isinstance(node, ast.Call) and called_name(node) not in _PURE_CALLS)
        for node in ast.walk(expression)
    )


def value_of(expression: ast.expr | str, namespace: Namespace) -> Any:
    """Return the value of a pure expression if it is a number or a collection of numbers; otherwise None."""
    try:
        value = eval(_compiled(expression), *namespace)  # noqa: S307 - the script's own expression
        if isinstance(value, bool | range):
            return value
        if isinstance(value, numbers.Real):  # numpy's numbers are among them, but no tensor is
            return int(value) if isinstance(value, numbers.Integral) else float(value)
        is_array = type(value).__module__ == "numpy"
        if (is_array or isinstance(value, Sequence | Set | Mapping)) and len(value) <= MAX_ITEMS:
            return frozenset(one for one in value if isinstance(one, numbers.Real))
    except Exception:  # the script's own objects may raise anything, and its variables need not be set yet
        return None
    return None


@functools.cache
def _compiled(expression: ast.expr | str) -> CodeType:
    return compile(expression if isinstance(expression, str) else ast.unparse(expression), "<counter>", "eval")


class Formula:
    """One expression as a function of one variable in it."""

    def __init__(self, expression: ast.expr, variable: str) -> None:
        """expression: a pure expression; see `is_pure`."""
        self._variable = variable
        self._constants: list[ast.expr] = []
        body = ast.unparse(self._split(copy.deepcopy(expression)))
        names = "".join(f"_c{number}, " for number in range(len(self._constants)))
        self._bind = eval(f"lambda {names}: lambda {_COUNTER}: {body}", {})  # noqa: S307 - as above

    def constants(self, namespace: Namespace) -> tuple[Any, ...]:
        """Return the present values of the parts without the variable."""
        return tuple(value_of(one, namespace) for one in self._constants)

    def function(self, constants: tuple[Any, ...], offset: int = 0) -> Callable[[int], object]:
        """Return the function of the counter, for which an error counts as False.

        offset: by how much the variable exceeds the counter, as in the call `save_if_due(step + 1)`.
        """
        evaluate = self._bind(*constants)

        def holds(value: int) -> object:
            try:
                return evaluate(value + offset)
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
