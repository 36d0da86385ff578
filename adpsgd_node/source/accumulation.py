"""Find the places where a module's source may accumulate gradients over micro-batches.

    for micro in range(n):        for i, batch in enumerate(loader):        for batch in loader:
        loss.backward()               loss.backward()                           with accelerator.accumulate(model):
    optimizer.step()                  if (i + 1) % n == 0:                          accelerator.backward(loss)
                                          optimizer.step()                          optimizer.step()

The *number* is `n`, and the *gate* is the test that decides whether the optimizer steps. Each place is only a
candidate: the backward passes of the script's first step show whether it is one. `divisible` then checks what else the
script does in a step.
"""

from __future__ import annotations

import ast
import enum
import functools
from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any

from adpsgd_node.source.formula import is_pure
from adpsgd_node.source.syntax import Function, Loop, assigned, called_name, incremented, reset, variables, walk


class Form(enum.Enum):
    """How a script spells its accumulation."""

    INNER_LOOP = enum.auto()
    GATE = enum.auto()
    ACCELERATE = enum.auto()


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class Candidate:
    """One place that may accumulate gradients."""

    form: Form
    scope: ast.Module | Function
    region: Loop | Function
    """The loop or function whose body runs once for each micro-batch."""
    around: Loop | Function | ast.Module
    """The loop or function whose body has a whole step, or else the region itself."""
    number: ast.expr | None
    """The number of micro-batches in a step; None if the module does not show it."""
    mark: Any
    """The inner loop's range, the gate's `i % n` or comparison, or the call of `accumulate`."""
    once: list[ast.stmt]
    """The statements that run once in a step, after its last micro-batch."""
    gates: tuple[Any, ...] = ()
    """The mark of a gate, and those of the gates that run in its place, as with and without a `GradScaler`."""


class ModuleSource:
    """A module's syntax tree, with each node's parent and the functions that the module defines."""

    def __init__(self, tree: ast.Module) -> None:
        self.tree = tree
        self.parents: dict[ast.AST, Any] = {one: node for node in ast.walk(tree) for one in ast.iter_child_nodes(node)}
        self.functions = defaultdict[str, list[Function]](list)
        for node in self.parents:
            if isinstance(node, Function):
                self.functions[node.name].append(node)
        self._callers: dict[str, set[str]] = {}
        self._called_in = functools.cache(lambda node: _called([node]))

    def above(self, node: ast.AST) -> Iterator[Any]:
        """Yield the nodes around a node, the innermost first."""
        while node in self.parents:
            yield (node := self.parents[node])

    def after(self, statement: ast.stmt) -> list[ast.stmt]:
        """Return the statements that follow one in its block, and in the blocks of `with` and `try` around that."""
        parent = self.parents[statement]
        block = next(one for _, one in ast.iter_fields(parent) if isinstance(one, list) and statement in one)
        further = self.after(parent) if isinstance(parent, ast.With | ast.Try) else []
        return [*block[block.index(statement) + 1 :], *further]

    def exclude_each_other(self, first: ast.AST, second: ast.AST) -> bool:
        """Return whether one node is in the body of an `if`, and the other in its `else`."""
        ways = [{node, *self.above(node)} for node in (first, second)]
        shared = next(node for node in (first, *self.above(first)) if node in ways[1])
        if not isinstance(shared, ast.If):
            return False
        return all(any(way.intersection(block) for way in ways) for block in (shared.body, shared.orelse))

    def calls(self, nodes: Iterable[ast.AST], method: str) -> bool:
        """Return whether these nodes call a method of torch, directly or through functions of the module."""
        if method not in self._callers:
            names = self._callers[method] = {method}
            called = {name: _called(one for each in same for one in each.body) for name, same in self.functions.items()}
            while more := {name for name in called if name not in names and called[name] & names}:
                names |= more
        return any(self._callers[method] & self._called_in(node) for node in nodes)


def _called(nodes: Iterable[ast.AST]) -> set[str]:
    # `model.train()` sets a mode, and is no call of the script's own function `train`.
    calls = (one for one in walk(nodes) if isinstance(one, ast.Call))
    return {called_name(one) for one in calls if getattr(one.func, "attr", "") != "train"}


def may_accumulate(source: bytes) -> bool:
    """Return False for a source that cannot have a candidate, which saves the search in most modules."""
    return any(word in source for word in (b"backward", b".step", b"zero_grad", b"accumulate"))


def candidates_in(source: ModuleSource) -> Iterator[Candidate]:
    """Yield the places of a module that may accumulate gradients."""
    for region in [one for one in source.parents if isinstance(one, Loop | Function)]:
        outer = [region, *source.above(region)]
        scope = next(one for one in outer if isinstance(one, ast.Module | Function | ast.ClassDef))
        if isinstance(scope, ast.ClassDef):
            continue
        for find in (_by_accelerate, _by_gate, _by_inner_loop):
            if (found := find(source, scope, region)) is not None:
                yield found
                break


def statements_of(block: Iterable[ast.stmt], *, branches: bool = True) -> Iterator[ast.stmt]:
    """Yield a block's statements and those inside them, but none inside a loop. branches: also those under `if`."""
    for node in block:
        yield node
        if isinstance(node, ast.With | ast.Try) or (branches and isinstance(node, ast.If)):
            yield from statements_of([*node.body, *getattr(node, "orelse", ())], branches=branches)


def with_definitions(expression: ast.AST, block: list[ast.stmt]) -> list[Any]:
    """Return the nodes of an expression, and those of the formulas and tests that a block assigns to its variables."""
    assignments = (one for one in statements_of(block) if isinstance(one, ast.Assign))
    pure = [one for one in assignments if isinstance(one.value, ast.Compare | ast.BoolOp) or is_pure(one.value)]
    parts = [expression]
    for part in parts:
        names = set(variables(part))
        parts += [one.value for one in pure if one.value not in parts and not names.isdisjoint(assigned([one]))]
    return list(walk(parts))


def is_modulo(node: ast.AST) -> bool:
    """Return whether a node is `i % n`, and not the formatting of a text."""
    is_operator = isinstance(node, ast.BinOp) and isinstance(node.op, ast.Mod)
    return is_operator and not isinstance(node.left, ast.Constant | ast.JoinedStr)  # type: ignore[attr-defined]


def _by_accelerate(source: ModuleSource, scope: Any, region: Loop | Function) -> Candidate | None:
    entered = (item.context_expr for one in statements_of(region.body) for item in getattr(one, "items", ()))
    calls = (one for one in entered if isinstance(one, ast.Call) and getattr(one.func, "attr", "") == "accumulate")
    if (call := next(calls, None)) is None:
        return None
    keywords = (one for one in source.parents if isinstance(one, ast.keyword))
    number = next((one.value for one in keywords if one.arg == "gradient_accumulation_steps"), None)
    branches = (one for one in statements_of(region.body) if isinstance(one, ast.If))
    once = [each for one in branches if _needs_sync(one.test) for each in one.body]
    return Candidate(
        form=Form.ACCELERATE, scope=scope, region=region, around=region, number=number, mark=call, once=once
    )


def _needs_sync(test: ast.expr) -> bool:
    """Return whether a test holds only if Accelerate's `sync_gradients` does."""
    if isinstance(test, ast.BoolOp) and isinstance(test.op, ast.And):
        return any(map(_needs_sync, test.values))
    return getattr(test, "attr", "") == "sync_gradients"


def _by_gate(source: ModuleSource, scope: Any, region: Loop | Function) -> Candidate | None:
    loops = [one for one in statements_of(region.body) if isinstance(one, Loop)]
    if any(source.calls(one.body, "backward") and source.calls(one.body, "step") for one in loops):
        return None  # a test after such a loop only uses up the gradients that are left
    gates: dict[Any, list[ast.stmt]] = {}
    number = None
    for mark, own_number, once in _gates(source, region):
        number = number or own_number
        is_same_number = ast.dump(own_number) == ast.dump(number)
        if is_same_number and all(source.exclude_each_other(mark, other) for other in gates):
            gates[mark] = once
    if not gates:
        return None
    return Candidate(
        form=Form.GATE,
        scope=scope,
        region=region,
        around=region,
        number=number,
        mark=next(iter(gates)),
        once=[statement for once in gates.values() for statement in once],
        gates=tuple(gates),
    )


def _gates(source: ModuleSource, region: Loop | Function) -> Iterator[tuple[Any, ast.expr, list[ast.stmt]]]:
    """Yield each count of micro-batches on which a step may depend, with its number and the statements that do."""
    for test, once in _gated(source, region):
        counts = {ast.unparse(found[0]) for one in walk(region.body) if (found := incremented(one))} & reset(once)
        for node in with_definitions(test, region.body):
            is_count = isinstance(node, ast.Compare) and len(node.ops) == 1 and ast.unparse(node.left) in counts
            if is_modulo(node) or (is_count and is_pure(node)):
                yield node, node.comparators[0] if is_count else node.right, once
                break


def _gated(source: ModuleSource, region: Loop | Function) -> Iterator[tuple[ast.AST, list[ast.stmt]]]:
    """Yield each expression on which a step in a region may depend, with the statements that depend on it."""
    simple = [one for one in statements_of(region.body, branches=False) if isinstance(one, ast.Expr | ast.Assign)]
    always_steps = source.calls(simple, "step")
    branches = [one for one in statements_of(region.body) if isinstance(one, ast.If)]
    for branch in branches:
        if isinstance(branch.body[-1], ast.Continue | ast.Return) and source.calls(source.after(branch), "step"):
            yield branch.test, source.after(branch)
        for block in (branch.body, branch.orelse):
            # Beside a step in each round, this is a scheduler's step, or that of a GAN's second optimizer.
            may_step = not always_steps or (source.calls(block, "zero_grad") and not source.calls(block, "backward"))
            if may_step and source.calls(block, "step"):
                backwards = [at for at, one in enumerate(block, 1) if source.calls([one], "backward")]
                yield branch.test, block[max(backwards, default=0) :]
    # Another module may make the step, as in `scaler(loss, optimizer, update=(i + 1) % n == 0)`.
    if not always_steps:
        yield from ((one.test, one.body) for one in branches if source.calls(one.body, "zero_grad"))


def _by_inner_loop(source: ModuleSource, scope: Any, region: Loop | Function) -> Candidate | None:
    if not isinstance(region, ast.For) or (found := _counted(region.iter)) is None:
        return None
    once = source.after(region)
    if source.calls(region.body, "step") or not (source.calls(region.body, "backward") or source.calls(once, "step")):
        return None
    around = next(one for one in source.above(region) if isinstance(one, Loop) or one is scope)
    return Candidate(
        form=Form.INNER_LOOP, scope=scope, region=region, around=around, number=found[1], mark=found[0], once=once
    )


def _counted(iterable: ast.expr) -> tuple[ast.Call, ast.expr] | None:
    """Return the call that limits the rounds of a loop, and their number; None if the header shows no such limit."""
    if not isinstance(iterable, ast.Call):
        return None
    match called_name(iterable), iterable.args:
        case "tqdm" | "enumerate" | "zip", [inner, *_]:
            return _counted(inner)
        case (
            ("range" | "trange", [number] | [ast.Constant(0), number])
            | ("range" | "trange", [ast.Constant(1), ast.BinOp(number, ast.Add(), ast.Constant(1))])
            | ("islice", [_, number])
        ) if is_pure(number) and not isinstance(number, ast.Starred):
            return iterable, number
    return None
