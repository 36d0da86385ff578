"""Find in the script's source what it does with its counters, and whether it trains again after a loop.

These functions go by names and usual spellings, and run none of the script's code.
"""

from __future__ import annotations

import ast
import functools
import re
from collections.abc import Iterable, Iterator, Sequence

from adpsgd_node.source.scope import Scope
from adpsgd_node.source.syntax import (
    SOURCES,
    Function,
    assigned,
    called_name,
    incremented,
    last_name,
    tree_of,
    variables,
    walk,
)

_RATE = re.compile(r"(^|[^a-z])(lrs?|lrate|rate|anneal\w*|decay|warmup|sched\w*)($|[^a-z])")
"""Matches a name, in lower case, that is about the learning rate."""
_OPTIMIZER = re.compile(r"opt|scaler")
_MODEL = re.compile(r"model|net|module")


def changes_state(branch: Sequence[ast.stmt]) -> bool:
    """Return whether a branch builds on its earlier runs, as `lr *= 0.5`, `stage += 1` and `scheduler.step()` do.

    Statements under a further condition do not count: they are the likes of `patience += 1`.
    """
    # A variable that the branch also starts afresh, such as its validation loss, does not carry over.
    statements = [one for one in walk(branch) if isinstance(one, ast.Assign | ast.AugAssign)]
    fresh = set(assigned(one for one in statements if isinstance(one, ast.Assign) and not _carries_over(one)))
    for node in _unconditional(branch):
        match node:
            case ast.Expr(ast.Call() as call):
                name = called_name(call)
                if name in ("step", "mul_") and _RATE.search(ast.unparse(call.func).lower()):
                    return True
                bodies = (one.body for one in _functions().get(name, ()))
                if any(_scales(one) and _sets_rate(one) for body in bodies for one in walk(body)):
                    return True
        if _carries_over(node) and fresh.isdisjoint(assigned([node])):
            return True
    return False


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


def misuses(scope: Scope, variable: str) -> Iterator[tuple[int, str]]:
    """Yield the lines that take a counter for the number of the node's own steps, each with what the line does."""
    sums = {ast.unparse(found[0]) for node in walk(scope.node.body) if (found := incremented(node))} - {variable}
    rates = {part for node in walk(scope.node.body) if _sets_rate(node) for part in ast.walk(node)}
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
            case ast.BinOp(_, ast.Pow(), exponent) if variable in variables(exponent) and node not in rates:
                yield node.lineno, "takes it as an exponent"
            case ast.Subscript(_, index, ast.Store()) if variable in variables(index):
                yield node.lineno, "stores a value at that index"


def _sets_rate(node: ast.AST) -> bool:
    """Return whether a statement assigns a learning rate."""
    targets = assigned([node]) if isinstance(node, ast.Assign | ast.AugAssign | ast.AnnAssign) else ()
    return any(_RATE.search(last_name(one).lower()) for one in targets)


def saves(branch: Sequence[ast.stmt]) -> bool:
    """Return whether statements call a function whose name says that it saves something."""
    return any(isinstance(one, ast.Call) and re.search("save|checkpoint", called_name(one)) for one in walk(branch))


def rate_inputs() -> set[str]:
    """Return the last names of the variables from which the project computes a learning rate."""
    found: set[str] = set()
    trees = [tree for file in SOURCES if (tree := tree_of(file))]
    for scope in (*trees, *(one for same_name in _functions().values() for one in same_name)):
        nodes, names = list(walk(scope.body)), set[str]()
        is_about_rate = _RATE.search(getattr(scope, "name", "").lower())
        for node in nodes:
            is_call = isinstance(node, ast.Call) and _RATE.search(called_name(node).lower())
            if is_call or _sets_rate(node) or (is_about_rate and isinstance(node, ast.Return)):
                names.update(variables(node))
        for node in reversed(nodes):  # `done = epoch * length + index` precedes `lr = schedule[done]`
            if isinstance(node, ast.Assign) and not names.isdisjoint(assigned([node])):
                names.update(variables(node.value))
        found.update(map(last_name, names))
    return found


def scales_rate_in_each_step(loop: ast.For | ast.While) -> bool:
    """Return whether a loop computes its learning rate from that of the step before, as `lr *= 0.999` does."""
    inner = list(_unconditional(loop.body))
    fresh = set(assigned(one for one in inner if isinstance(one, ast.Assign) and not _scales(one)))
    return any(_scales(one) and _sets_rate(one) and fresh.isdisjoint(assigned([one])) for one in inner)


def trains_after(scope: Scope, line: int, training: Iterable[str]) -> bool:
    """Return whether a function may train again once its statement or outermost loop at `line` has ended.

    training: names of functions that are known to train.
    """
    loops = scope.loops_at(line)
    if not loops and any(_is_comprehension_at(one, line) for one in walk(scope.node.body)):
        return True
    later = _following(scope.node.body, (loops[0].end_lineno or 0) if loops else line)
    names, functions = set(training), [one for same_name in _functions().values() for one in same_name]
    while more := {one.name for one in functions if one.name not in names and _trains(one.body, names)}:
        names |= more
    # A single step after the loop only uses up the gradients that the loop has accumulated.
    later_loops = [one for one in walk(later) if isinstance(one, ast.For | ast.While)]
    return _trains(later, names, steps=False) or _trains(later_loops, names)


def _is_comprehension_at(node: ast.AST, line: int) -> bool:
    """Return whether a node is a comprehension with this line, which calls what trains again and again."""
    is_comprehension = isinstance(node, ast.ListComp | ast.SetComp | ast.DictComp | ast.GeneratorExp)
    return is_comprehension and node.lineno <= line <= (node.end_lineno or 0)  # type: ignore[attr-defined]


def _following(statements: Sequence[ast.stmt], line: int) -> list[ast.stmt]:
    """Return the statements that run after the one at `line`, without the other branches of an `if` around it."""
    for at, node in enumerate(statements):
        if node.lineno <= line <= (node.end_lineno or 0):
            blocks = (getattr(node, field, ()) for field in ("body", "orelse", "finalbody"))
            return [*(one for block in blocks for one in _following(block, line)), *statements[at + 1 :]]
    return []


def _trains(statements: Sequence[ast.stmt], training: set[str], *, steps: bool = True) -> bool:
    """Return whether statements call one of the functions in `training`, or, with `steps`, an optimizer's `step`."""
    for call in (one for one in walk(statements) if isinstance(one, ast.Call)):
        name, owner = called_name(call), ast.unparse(getattr(call.func, "value", ast.Name(""))).lower()
        if name == "step" and owner:
            if steps and _OPTIMIZER.search(owner):
                return True
        elif name in training and not _MODEL.search(owner):  # `model.train()` only sets a mode
            return True
    return False


def _functions() -> dict[str, list[Function]]:
    """Return the project's functions by name."""
    return _functions_in(tuple(SOURCES))


@functools.lru_cache(maxsize=1)
def _functions_in(files: tuple[str, ...]) -> dict[str, list[Function]]:
    found: dict[str, list[Function]] = {}
    for node in (node for file in files if (tree := tree_of(file)) for node in ast.walk(tree)):
        if isinstance(node, Function):
            found.setdefault(node.name, []).append(node)
    return found
