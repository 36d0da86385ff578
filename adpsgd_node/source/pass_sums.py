"""Find the sums that a loop may take over a pass, and the divisions that may turn them into means.

    total = 0.0                     the sum begins at zero, in the same round of any outer loop
    for batch in loader:
        total += loss.item()        the loop only adds to it
    print(total / len(loader))      it is divided by something that the loop has not counted

This file only reads spellings, as the script is rewritten before it runs. `auto/means` checks at run time whether the
loop has had a training pass, and whether the divisor is the length of that loader or of its data.
"""

from __future__ import annotations

import ast
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from itertools import takewhile
from typing import Any

from adpsgd_node.source.accumulation import ModuleSource
from adpsgd_node.source.syntax import Function, Loop, assigned, called_name, incremented, is_variable, variables, walk

_SAME_NUMBER = frozenset(
    {"item", "detach", "clone", "cpu", "cuda", "to", "float", "double", "numpy", "sum", "mean", "squeeze"}
)
"""Methods of a tensor whose result is proportional to that tensor."""
_CONVERSIONS = frozenset({"float", "int", "tensor", "as_tensor", "array", "FloatTensor", "float32", "float64"})
_OVER_RANKS = frozenset({"gather", "reduce"})
"""Methods of Accelerate and Fabric that combine the sums of all ranks."""
_GROWING = frozenset({"append", "extend", "insert", "add"})
_PER_SAMPLE = frozenset({"forward", "__getitem__", "__next__"})
"""Methods that run within a step, and so have no training pass."""


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class Mean:
    """A division of a sum over a loop."""

    loop: Loop
    division: ast.BinOp | ast.AugAssign
    increments: tuple[Any, ...]
    """The statements of the loop that add to the sum."""

    @property
    def divisor(self) -> ast.expr:
        return self.division.right if isinstance(self.division, ast.BinOp) else self.division.value


def means_in(tree: ast.Module) -> list[Mean]:
    """Return the divisions of a module that may be means over a pass."""
    if not any(isinstance(node, ast.Div) for node in ast.walk(tree)):
        return []
    source = ModuleSource(tree)
    functions = (one for named in source.functions.values() for one in named if one.name not in _PER_SAMPLE)
    scopes: list[ast.Module | Function] = [tree, *functions]
    loops = ((scope, node) for scope in scopes for node in walk(scope.body) if isinstance(node, ast.For | ast.While))
    return [mean for scope, loop in loops for mean in _Reader(source, scope, loop).means()]


def amount_of(node: ast.AST) -> tuple[str, ast.expr] | None:
    """Return the variable and the amount of `total += x`, `total = total + x` or `total.add_(x)`; else None."""
    match node:
        case ast.Expr(ast.Call(ast.Attribute(target, "add_"), [amount])) if is_variable(target):
            return ast.unparse(target), amount
    found = incremented(node)
    return None if found is None else (ast.unparse(found[0]), found[1])


class _Reader:
    """Reads what comes before and after one loop, in the same round of the loop around it."""

    def __init__(self, source: ModuleSource, scope: ast.Module | Function, loop: Loop) -> None:
        self._source, self._scope, self._loop = source, scope, loop
        around = next(one for one in source.above(loop) if one is scope or isinstance(one, ast.For | ast.While))
        self._region: list[ast.stmt] = around.body
        self._sums: dict[str, tuple[Any, ...]] = {}
        """The variables that are proportional to a sum at present, each with the statements that have added to it."""
        self._counted: set[str] = set()
        """The variables that depend on how many rounds the loop has had."""

    def means(self) -> Iterator[Mean]:
        increments = [(found[0], node) for node in walk(self._loop.body) if (found := amount_of(node))]
        if not increments:
            return
        statements = [node for node in walk(self._region) if isinstance(node, ast.stmt)]
        if self._loop not in statements:  # it is in the `else` of the loop around it
            return
        inside = {node for node in walk([self._loop]) if isinstance(node, ast.stmt)}
        at = statements.index(self._loop)
        for name in dict(increments):
            own = tuple(node for target, node in increments if target == name)
            if self._only_adds(name, own, inside) and self._begins_at_zero(name, own, statements[:at]):
                self._sums[name] = own
        self._counted = set(assigned([self._loop]))
        for statement in statements[at + len(inside) :]:
            if self._sums:
                yield from self._read(statement)

    def _only_adds(self, name: str, increments: tuple[Any, ...], inside: Collection[ast.stmt]) -> bool:
        if any(_changes(statement, name) for statement in inside if statement not in increments):
            return False
        amounts = (found[1] for one in increments if (found := amount_of(one)))
        return not any(name in _mentioned(amount) for amount in amounts)  # as a moving average does

    def _begins_at_zero(self, name: str, increments: tuple[Any, ...], earlier: list[ast.stmt]) -> bool:
        """Return whether the last statement that changes a variable sets it to zero whenever the loop adds to it."""
        last = next((statement for statement in reversed(earlier) if _changes(statement, name)), None)
        if last is None or not _sets_to_zero(last, name):
            return False
        own = self._conditions(last)
        return all(own <= self._conditions(increment) for increment in increments)

    def _conditions(self, statement: ast.stmt) -> set[object]:
        """Return what decides whether a statement runs. Two tests that are spelled alike count as the same one."""
        found = set[object]()
        for parent in takewhile(lambda node: node is not self._scope, self._source.above(statement)):
            if isinstance(parent, ast.If):
                is_steady = _mentioned(parent.test).isdisjoint(assigned([self._loop]))
                found.add((ast.unparse(parent.test) if is_steady else parent, statement in parent.body))
            elif not isinstance(parent, ast.With | ast.Try):
                found.add(parent)
            statement = parent
        return found

    def _read(self, statement: ast.stmt) -> Iterator[Mean]:
        """Yield the means in a statement after the loop, without those of its blocks; then note what it changes."""
        if isinstance(statement, ast.For | ast.While):  # a later round sees what an earlier one has changed
            self._forget([node for node in walk([statement]) if isinstance(node, ast.stmt)])
        for node in _own_nodes(statement):
            match node:
                case ast.BinOp(total, ast.Div(), divisor) | ast.AugAssign(total, ast.Div(), divisor):
                    if (increments := self._summed_in(total)) and not self._is_counted(divisor):
                        yield Mean(loop=self._loop, division=node, increments=increments)
        copies = {}
        for target, value in _assignments(statement):
            name = ast.unparse(target)
            if self._is_counted(value):
                self._counted.add(name)
            # Another assignment may give the variable a value that is no sum, on another path to the division.
            is_certain = name in self._sums or assigned(self._scope.body).count(name) == 1
            if is_certain and (increments := self._summed_in(value)):
                copies[name] = increments
        self._forget([statement])
        self._sums |= copies

    def _forget(self, statements: list[ast.stmt]) -> None:
        changed = [name for name in self._sums if any(_changes(statement, name) for statement in statements)]
        for name in changed:
            del self._sums[name]

    def _summed_in(self, expression: ast.expr) -> tuple[Any, ...]:
        """Return the increments of the sums to which an expression is proportional; empty if it is not."""
        match expression:
            case ast.Name() | ast.Attribute() | ast.Subscript():
                return self._sums.get(ast.unparse(expression), ())
            case ast.UnaryOp(ast.USub(), operand):
                return self._summed_in(operand)
            case ast.BinOp(left, ast.Add() | ast.Sub(), right):
                first, second = self._summed_in(left), self._summed_in(right)
                return first + second if first and second else ()
            case ast.BinOp(left, ast.Mult(), right) if not self._is_counted(right):
                return self._summed_in(left)
            case ast.BinOp(left, ast.Mult(), right) if not self._is_counted(left):
                return self._summed_in(right)
            case ast.Call(_, [given, *_]) if called_name(expression) in _CONVERSIONS | _OVER_RANKS:
                return self._summed_in(given)
            case ast.Call(ast.Attribute(owner, method)) if method in _SAME_NUMBER:
                return self._summed_in(owner)
        return ()

    def _is_counted(self, expression: ast.expr) -> bool:
        """Return whether an expression may depend on the loop's rounds, as a count or the length of a list does."""
        if not self._counted.isdisjoint(_mentioned(expression)):
            return True
        calls = (node.value for node in walk(self._loop.body) if isinstance(node, ast.Expr))
        methods = [call.func for call in calls if isinstance(call, ast.Call) and isinstance(call.func, ast.Attribute)]
        if any(method.attr in _GROWING and ast.unparse(method.value) in _mentioned(expression) for method in methods):
            return True
        # A meter counts in its own attributes. The first argument of a method has its settings there, too.
        own_object = [] if isinstance(self._scope, ast.Module) else [one.arg for one in self._scope.args.args[:1]]
        meters = {ast.unparse(method.value) for method in methods}.difference(own_object)
        return any(name.rpartition(".")[0] in meters for name in variables(expression))


def _own_nodes(statement: ast.stmt) -> Iterator[Any]:
    """Yield a statement and its expressions, without the statements in its blocks."""
    yield statement
    if not isinstance(statement, Function | ast.ClassDef):
        parts = ast.iter_child_nodes(statement)
        yield from walk(part for part in parts if isinstance(part, ast.expr | ast.withitem))


def _mentioned(expression: ast.expr) -> set[str]:
    """Return the variables in an expression, with the objects of which they are attributes or items."""
    return {ast.unparse(node) for node in ast.walk(expression) if is_variable(node)}


def _has_part(whole: str, name: str) -> bool:
    """Return whether a variable is `whole`, or an attribute or item of it."""
    return name == whole or name.startswith((f"{whole}.", f"{whole}["))


def _changes(statement: ast.stmt, name: str) -> bool:
    """Return whether a statement, without its blocks, may change a variable."""
    for node in _own_nodes(statement):
        if isinstance(getattr(node, "ctx", None), ast.Store | ast.Del):
            target = node
        elif isinstance(node, ast.Attribute) and node.attr.endswith("_"):  # torch's methods that work in place
            target = node.value
        else:
            continue
        is_any_item = isinstance(target, ast.Subscript) and not is_variable(target)
        changed = ast.unparse(target.value if is_any_item else target)
        if _has_part(changed, name) or _has_part(name, changed):
            return True
    return False


def _assignments(statement: ast.stmt) -> Iterator[tuple[ast.expr, ast.expr]]:
    """Yield each target of an assignment with its value, also for `a = b = 0` and `a, b = 0, 0`."""
    if not isinstance(statement, ast.Assign | ast.AnnAssign) or statement.value is None:
        return
    value = statement.value
    for target in statement.targets if isinstance(statement, ast.Assign) else [statement.target]:
        if not isinstance(target, ast.Tuple | ast.List):
            yield target, value
        elif isinstance(value, ast.Tuple | ast.List) and len(value.elts) == len(target.elts):
            yield from zip(target.elts, value.elts, strict=True)
        else:
            yield from ((part, value) for part in target.elts)


def _sets_to_zero(statement: ast.stmt, name: str) -> bool:
    match statement:
        case ast.Expr(ast.Call(ast.Attribute(target, "zero_"))):
            return _has_part(ast.unparse(target), name)
    values = [value for target, value in _assignments(statement) if _has_part(ast.unparse(target), name)]
    return bool(values) and _is_zero(values[-1])


def _is_zero(value: ast.expr) -> bool:
    """Return whether an expression is zero, or a tensor or collection of zeros."""
    match value:
        case ast.Constant(number):
            return type(number) in (int, float) and number == 0
        case ast.List(items) | ast.Tuple(items) | ast.Dict(_, items):
            return bool(items) and all(map(_is_zero, items))
        case ast.BinOp(ast.List() as items, ast.Mult()):
            return _is_zero(items)
        case ast.Call() if called_name(value) in ("zeros", "zeros_like", "new_zeros"):
            return True
        case ast.Call(_, [ast.Name("float" | "int")]) if called_name(value) == "defaultdict":
            return True
        case ast.Call(_, [given, *_]) if called_name(value) in _CONVERSIONS:
            return _is_zero(given)
        case ast.Call(ast.Attribute(owner, method)) if method in _SAME_NUMBER:
            return _is_zero(owner)
    return False
