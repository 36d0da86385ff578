"""Find the variables that may hold a value of a repeated iteration, such as its loss, and the tests that read them.

Such a value comes from a tensor, or from the function that makes the step. A count, a clock and a size do not.
"""

from __future__ import annotations

import ast
from collections.abc import Callable, Iterator, Sequence

from adpsgd_node.source.scope import Scope
from adpsgd_node.source.syntax import called_name, incremented, walk
from adpsgd_node.source.updates import Names, name_of, variable_of

_READS_TENSOR = frozenset({"item", "tolist", "numpy"})
_MAKES_TENSOR = frozenset({"tensor", "as_tensor", "zeros", "ones", "full"})
"""Ranks put a flag into such a tensor to stop together."""
_SIZES = frozenset({"len", "size", "shape", "numel", "ndim", "dim"})


def reads_repeated_value(
    test: ast.expr, scopes: Sequence[tuple[Scope, int]], holds_tensor: Callable[[ast.expr], bool]
) -> bool:
    """Return whether a test may depend on a value of a repeated iteration.

    scopes: the functions that run during a step, from that of the innermost loop on, each with its line.
    holds_tensor: returns whether a variable of the test's function has a tensor at present.
    """
    flows = [flow for scope, line in scopes for flow in _flows(scope, line, holds_tensor)]
    repeated: set[str] = set()
    size = -1
    while size < (size := len(repeated)):
        repeated |= {name for name, sources in flows if sources is None or not repeated.isdisjoint(sources)}
    return not repeated.isdisjoint(_read(test))


def _flows(scope: Scope, line: int, holds_tensor: Callable[[ast.expr], bool]) -> Iterator[tuple[str, Names | None]]:
    """Yield each variable that a function changes, with the names that it depends on; None if it is a source itself."""
    loops = scope.loops_at(line)
    statements = list(_with_conditions(loops[-1].body if loops else scope.node.body, Names()))
    assigned = {name for one, _ in statements if not incremented(one) for name, _ in _targets(one)}
    for statement, conditions in statements:
        calls = [one for one in walk([statement]) if isinstance(one, ast.Call)]
        makes_step = statement.lineno <= line <= (statement.end_lineno or 0)
        is_source = makes_step or not _READS_TENSOR.isdisjoint(map(called_name, calls))
        is_new_tensor = bool(calls) and called_name(calls[0]) in _MAKES_TENSOR
        for name, target in _targets(statement):
            if name not in assigned:  # a sum that only grows is a count, such as that of the tokens
                yield name, conditions
            elif is_source or (holds_tensor(target) and not is_new_tensor):
                yield name, None
            else:
                yield name, conditions | _read(statement)
        for call in calls:
            receivers = [call.func.value] if isinstance(call.func, ast.Attribute) else []
            if called_name(call) == "backward":
                yield from ((name, None) for name in filter(None, map(name_of, call.args or receivers)))
            elif receivers and isinstance(statement, ast.Expr):  # as in `stopper.update(loss)`
                yield variable_of(receivers[0])[0], Names().union(*map(_read, [*call.args, *call.keywords]))


def _with_conditions(statements: Sequence[ast.AST], conditions: Names) -> Iterator[tuple[ast.stmt, Names]]:
    """Yield each simple statement, with the names in the tests around it."""
    for statement in statements:
        if isinstance(statement, ast.Assign | ast.AugAssign | ast.AnnAssign | ast.Expr | ast.Return):
            yield statement, conditions
        elif not isinstance(statement, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            inner = conditions | _read(statement.test) if isinstance(statement, ast.If) else conditions
            for block in ("body", "orelse", "finalbody", "handlers", "cases"):
                yield from _with_conditions(getattr(statement, block, ()), inner)


def _targets(statement: ast.stmt) -> Iterator[tuple[str, ast.expr]]:
    for node in walk([statement]):
        if isinstance(getattr(node, "ctx", None), ast.Store) and (name := variable_of(node)[0]):
            yield name, node


def _read(node: ast.AST) -> Names:
    """Return the names whose values an expression reads. It does not read a tensor of which it only takes the size."""
    if (called_name(node) if isinstance(node, ast.Call) else getattr(node, "attr", "")) in _SIZES:
        return Names()
    own = [] if isinstance(getattr(node, "ctx", None), ast.Store) else [name_of(node)]
    return Names(own).union(*map(_read, ast.iter_child_nodes(node))) - {"", "self"}
