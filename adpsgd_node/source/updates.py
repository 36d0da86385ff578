"""List the variables that some statements change, how they change them, and under which conditions.

A variable is known by its last name alone: `best`, `self.best` and `state["best"]` are all `best`. `loop_data.py` finds
the objects that these names stand for.
"""

from __future__ import annotations

import ast
import enum
import functools
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from adpsgd_node.source.syntax import called_name, incremented, tree_of, walk

Names = frozenset[str]


class How(enum.Enum):
    """A way to change a variable."""

    ASSIGN = enum.auto()
    ACCUMULATE = enum.auto()
    """The new value is computed from the old one."""
    ADD = enum.auto()
    """A container gets a further item."""
    SET_ITEM = enum.auto()
    REMOVE = enum.auto()
    LOAD = enum.auto()
    """A model or tensor gets other values."""


_METHODS = {
    **dict.fromkeys(("append", "appendleft", "extend", "insert", "add", "update", "setdefault"), How.ADD),
    **dict.fromkeys(("pop", "popleft", "popitem", "remove", "discard"), How.REMOVE),
    **dict.fromkeys(("load_state_dict", "copy_"), How.LOAD),
}
_FUNCTIONS = {"heappush": How.ADD, "insort": How.ADD} | dict.fromkeys(("heappop", "heappushpop"), How.REMOVE)
_EXTREMES = frozenset({"min", "max", "minimum", "maximum", "argmin", "argmax"})
CLOCKS = frozenset({"time", "monotonic", "perf_counter", "default_timer"})
_ORDERS = (ast.Lt, ast.LtE, ast.Gt, ast.GtE)


@dataclass(frozen=True, slots=True, kw_only=True)
class Update:
    """One change of a variable."""

    name: str
    owner: str
    """The last name of the object that has the variable as an attribute or key; empty for a plain name."""
    how: How
    line: int
    conditions: Names
    """The names that decide whether the change happens, or which value is chosen."""
    branch: ast.If | None
    """The innermost `if` around the change."""
    call: str = ""
    """The name of the function whose result is assigned."""
    has_test: bool = False
    """Whether the value itself has a test, as in `0 if loss < best else waited + 1`."""
    keeps_best: bool = False
    """Whether the new value was compared with the old one, as in `if loss < best: best = loss`."""
    is_fresh: bool = False
    """Whether the statements assign the variable here before they have read it."""
    adjusts_item: bool = False
    """Whether a fixed item is computed from its old value, as in `weights[1] *= 0.9`. That adds no entry."""
    reads_clock: bool = False
    """Whether the new value may come from a clock."""
    count: int = 0
    """1 if the change may count up, as `waited += 1` does, and -1 if it may count down; else 0."""


class Updates:
    """What the statements of one function or loop change and test."""

    def __init__(self, statements: Sequence[ast.stmt], file: str) -> None:
        nodes = list(walk(statements))
        self.names = [(name, one.lineno) for one in nodes if (name := name_of(one))]
        """All names in the statements, each with its line."""
        self.calls: list[ast.Call] = [one for one in nodes if isinstance(one, ast.Call)]
        self.ranked = _ranked(nodes)
        """The containers with whose best entry the statements compare something."""
        self.compared = _compared(nodes) | self.ranked
        self.updates: list[Update] = []
        self.exits: dict[int, Names] = {}
        """For the line of each `while`, and of each `if` that leaves a loop, the names that decide."""
        self._file = file
        indices = {name for one in nodes if isinstance(one, ast.For) for name in names_in(one.target)}
        simple = [one for one in nodes if isinstance(one, ast.Assign | ast.AugAssign | ast.AnnAssign | ast.Expr)]
        self._sums = indices | {name_of(found[0]) for one in simple if (found := incremented(one))}
        """The variables that the statements count up or add to."""
        assigned = {variable_of(target)[0] for one in simple if not incremented(one) for target, *_ in _changes(one)}
        assigned |= {one.target.id for one in nodes if isinstance(one, ast.NamedExpr)}
        self._counts = indices | (self._sums - assigned)
        """Those of them that only grow. A sum that begins again, as that of a validation's losses, is a measurement."""
        self._measured = assigned - indices
        self._first_reads: dict[str, int] = {}
        self._flags: dict[str, Names] = {}
        for node in nodes:
            match node:
                case ast.Assign([ast.Name(flag)], value):
                    self._flags[flag] = self._flags.get(flag, Names()) | names_in(value)
                case ast.Name(ctx=ast.Load()) | ast.Attribute(ctx=ast.Load()) | ast.Subscript(ctx=ast.Load()):
                    self._first_reads.setdefault(name_of(node), node.lineno)
        self._read(statements, Names(), None)

    def tested(self, test: ast.expr) -> Names:
        """Return the names in a test, and those behind a flag such as `improved = loss < best`."""
        names = names_in(test)
        return names.union(*(self._flags.get(name, ()) for name in names))

    def _read(self, statements: Sequence[ast.AST], conditions: Names, branch: ast.If | None) -> None:
        for node in statements:
            if isinstance(node, ast.If):
                inner = conditions | self.tested(node.test)
                self._read(node.body, inner, node)
                self._read(node.orelse, inner, node)
                if leaves(node.body) or leaves(node.orelse):
                    self.exits[node.lineno] = inner
                if isinstance(node.body[-1], ast.Return | ast.Continue):  # the rest is this test's other branch
                    conditions = inner
            elif isinstance(node, ast.For | ast.While | ast.With | ast.Try | ast.Match | ast.match_case):
                if isinstance(node, ast.While):
                    self.exits[node.lineno] = self.tested(node.test)
                for block in ("body", "orelse", "finalbody", "cases"):
                    self._read(getattr(node, block, ()), conditions, branch)
            else:
                for target, how, value in _changes(node):
                    self._add(target, how, value, conditions, branch)

    def _fills_cache(self, target: ast.expr, name: str, branch: ast.If | None) -> bool:
        """Return whether an assignment is `if key not in table: table[key] = ...`, which a restart makes again."""
        match target, branch:
            case ast.Subscript(_, key), ast.If(ast.Compare(tested, [ast.NotIn()], [table]), body):
                is_missing_key = ast.unparse(tested) == ast.unparse(key) and name_of(table) == name
                return is_missing_key and target in walk(body) and name not in self.compared
        return False

    def _add(
        self, target: ast.expr, how: How, value: ast.expr | None, conditions: Names, branch: ast.If | None
    ) -> None:
        name, owner = variable_of(target)
        if not name or (how is How.ASSIGN and self._fills_cache(target, name, branch)):
            return
        parts, read = list(walk([value] if value else [])), names_in(value) if value else Names()
        tests = [getattr(part, "test", part) for part in parts if isinstance(part, ast.IfExp | ast.Compare)]
        conditions = conditions.union(*map(self.tested, tests))
        extremes = (one for one in parts if isinstance(one, ast.Call) and called_name(one) in _EXTREMES)
        is_extreme = any(name in names_in(one) for call in extremes for one in call.args if type(one) is not ast.BinOp)
        count = next(filter(None, (_count(part, name) for part in parts)), 0)
        is_read = self._first_reads.get(name, target.lineno + 1) <= target.lineno or name in read
        # A method may leave the comparison to another one.
        is_compared = (is_read and name in conditions) or (bool(owner) and name in compared_in(self._file))
        sources = read - self._counts - {name, owner}
        # `if losses[-1] < best: best = loss` has two names for one measurement.
        is_replaced = is_read and name in conditions and name in self.compared and bool(sources & self._measured)
        is_chosen = (
            (is_compared and bool(sources & conditions)) or is_replaced or _takes_namesake(target, value, branch)
        )
        keeps_best = (is_extreme or is_chosen) and not count and name not in self._sums
        is_arithmetic = isinstance(getattr(value, "body", value), ast.BinOp) and name in read
        if how is How.ASSIGN and name_of(target) != name:
            how = How.SET_ITEM
        elif how is How.ASSIGN and name in read:
            how = How.REMOVE if any(isinstance(one, ast.Slice) for one in parts) else How.ACCUMULATE
        has_fixed_index = isinstance(target, ast.Subscript) and isinstance(target.slice, ast.Constant)
        update = Update(
            name=name,
            owner=owner,
            how=how,
            line=target.lineno,
            conditions=conditions,
            branch=branch,
            call=called_name(value) if isinstance(value, ast.Call) else "",
            has_test=bool(tests),
            keeps_best=keeps_best and not is_arithmetic,
            is_fresh=how is How.ASSIGN and not is_read,
            adjusts_item=how is How.SET_ITEM and has_fixed_index and is_arithmetic,
            reads_clock=value is not None and not CLOCKS.isdisjoint(self.tested(value)),
            count=count,
        )
        self.updates.append(update)


def _takes_namesake(target: ast.expr, value: ast.expr | None, branch: ast.If | None) -> bool:
    """Return whether an assignment is that of `if loss < best["loss"]: best["loss"] = loss`, with one name for both."""
    if branch is None or value is None or name_of(value) != name_of(target):
        return False
    both = {ast.unparse(target), ast.unparse(value)}
    tests = (one for one in ast.walk(branch.test) if isinstance(one, ast.Compare) and isinstance(one.ops[0], _ORDERS))
    return len(both) == 2 and any(both <= set(map(ast.unparse, ast.walk(test))) for test in tests)


def leaves(block: Sequence[ast.stmt]) -> bool:
    """Return whether a branch ends by `break`, `return` or `sys.exit`."""
    match block:
        case [*_, ast.Expr(ast.Call() as call)]:
            return called_name(call) in ("exit", "quit")
    return bool(block) and isinstance(block[-1], ast.Break | ast.Return)


def _changes(statement: ast.AST) -> Iterator[tuple[ast.expr, How, ast.expr | None]]:
    """Yield what a simple statement changes, how, and the assigned value if there is one."""
    for node in walk([statement]):
        match node:
            case ast.Assign(targets, value):
                yield from ((one, How.ASSIGN, part) for target in targets for one, part in _pairs(target, value))
            case ast.AnnAssign(target, _, ast.expr() as value):
                yield target, How.ASSIGN, value
            case ast.AugAssign(target, ast.Add(), ast.List()):
                yield target, How.ADD, None
            case ast.AugAssign(target, sign, value):
                yield target, How.ASSIGN, ast.BinOp(target, sign, value)
            case ast.Delete(targets):
                yield from ((one, How.REMOVE, None) for one in targets if isinstance(one, ast.Subscript))
            case ast.Call(_, [first, *_]) if called_name(node) in _FUNCTIONS:
                yield first, _FUNCTIONS[called_name(node)], None
            case ast.Call(ast.Attribute(owner, method)) if method in _METHODS:
                yield owner, _METHODS[method], None


def _pairs(target: ast.expr, value: ast.expr) -> Iterator[tuple[ast.expr, ast.expr]]:
    """Yield each variable of an assignment with its own part of the value."""

    def part(whole: ast.expr, at: int, length: int) -> ast.expr:
        if isinstance(whole, ast.IfExp):
            return ast.IfExp(whole.test, part(whole.body, at, length), part(whole.orelse, at, length))
        return whole.elts[at] if isinstance(whole, ast.Tuple) and len(whole.elts) == length else whole

    if isinstance(target, ast.Tuple | ast.List):
        for at, one in enumerate(target.elts):
            yield from _pairs(one, part(value, at, len(target.elts)))
    else:
        yield target, value


def _count(node: ast.AST, name: str) -> int:
    """Return 1 or -1 if an expression adds a constant to this variable or subtracts one; else 0."""
    match node:
        case ast.BinOp(left, ast.Add() | ast.Sub() as sign, ast.Constant(int())) if name_of(left) == name:
            return 1 if isinstance(sign, ast.Add) else -1
    return 0


def name_of(node: ast.AST) -> str:
    """Return the name of a variable, an attribute or a key; empty for any other node."""
    match node:
        case ast.Name(name) | ast.Attribute(_, name) | ast.Subscript(_, ast.Constant(str(name))):
            return name
    return ""


def variable_of(node: ast.expr) -> tuple[str, str]:
    """Return the name and the owner of a variable; for `history[epoch]`, those of `history`. See `Update`."""
    while isinstance(node, ast.Subscript) and not name_of(node):
        node = node.value
    return name_of(node), (name_of(node.value) or "?") if isinstance(node, ast.Attribute | ast.Subscript) else ""


def names_in(node: ast.AST) -> Names:
    """Return the names of all variables and functions in an expression."""
    return Names(map(name_of, ast.walk(node))) - {"", "self"}


def _compared(nodes: Sequence[ast.AST]) -> Names:
    """Return the names that are compared by size. A comparison of `len(saved)` is none of `saved`."""
    found: set[str] = set()
    for test in (one for one in nodes if isinstance(one, ast.Compare)):
        calls = [one for one in ast.walk(test) if isinstance(one, ast.Call)]
        if isinstance(test.ops[0], _ORDERS) or _EXTREMES.intersection(map(called_name, calls)):
            counted = {part for call in calls if called_name(call) == "len" for part in ast.walk(call)}
            found |= {name_of(one) for one in ast.walk(test) if one not in counted}
    return Names(found)


def _ranked(nodes: Sequence[ast.AST]) -> Names:
    """Return the containers in `loss <= min(losses)` and `all(loss < other for other in losses)`.

    A variable may lie in between: `best_epoch = argmin(losses)`, and then `if best_epoch == epoch`.
    """
    tests = [one for one in nodes if isinstance(one, ast.Compare)]
    tested = Names().union(*map(names_in, tests))
    values = [one.value for one in nodes if isinstance(one, ast.Assign) and name_of(one.targets[0]) in tested]
    containers: list[ast.expr] = []
    for node in walk([*tests, *values]):
        if isinstance(node, ast.Call) and called_name(node) in _EXTREMES:
            if len(node.args) == 1:
                containers.append(node.args[0])
            elif not node.args and isinstance(node.func, ast.Attribute):
                containers.append(node.func.value)
    for node in nodes:
        match node:
            case ast.Call(ast.Name("all" | "any"), [ast.GeneratorExp(ast.Compare(ops=[order]), [loop])]):
                if isinstance(order, _ORDERS):
                    containers.append(loop.iter)
    return Names(filter(None, map(_container_in, containers)))


def _container_in(node: ast.expr) -> str:
    """Return the name of `losses` in `losses[:epoch]` and `losses.values()`."""
    match node:
        case ast.Call(ast.Attribute(owner, "values"), []):
            return _container_in(owner)
    return variable_of(node)[0]


@functools.cache
def nodes_of(file: str) -> list[ast.AST]:
    """Return all nodes of a file's syntax tree."""
    return list(ast.walk(tree)) if (tree := tree_of(file)) else []


@functools.cache
def compared_in(file: str) -> Names:
    """Return the names that any function of a file compares by size."""
    return _compared(nodes_of(file))


@functools.cache
def cleared_in(file: str) -> Names:
    """Return the names of the containers that any function of a file clears."""
    return Names(name_of(one.value) for one in nodes_of(file) if isinstance(one, ast.Attribute) and one.attr == "clear")
