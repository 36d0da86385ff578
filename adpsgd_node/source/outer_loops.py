"""Find the loops that lie around a script's training, and are no part of it, such as a loop over folds.

Such an *outer loop* creates a new optimizer in each round, or has only one round. The node compares the calls that have
created the optimizer with those that lead to its first backward pass: a loop that both have in common was running
before the optimizer existed. `set_aside` then hides these loops from all other reading of the source.
"""

from __future__ import annotations

import ast
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from adpsgd_node.source.frames import Running, running_frames
from adpsgd_node.source.loops import is_over_phases
from adpsgd_node.source.scope import AROUND_TRAINING, Scope
from adpsgd_node.source.syntax import Loop, assigned, called_name, variables, walk
from adpsgd_node.source.values import is_plain


class Call(NamedTuple):
    """A line of the script that was running at some moment. Unlike a frame, it keeps no variable alive."""

    scope: Scope
    line: int


Calls = tuple[Call, ...]
"""A stack of the script, the outermost call first."""


def present_calls() -> Calls:
    """Return the script's present stack."""
    return tuple(Call(running.scope, running.line) for running in reversed(running_frames()))


def set_aside(creations: Sequence[Calls], around_pass: Sequence[Loop]) -> str | None:
    """Add the outer loops and the functions around the present training to `AROUND_TRAINING`.

    Returns the *round*: the values of the outer loops' variables, such as the number of the fold. Returns None if the
    training has no loop of its own.

    creations: the calls that have created each of the training's optimizers.
    around_pass: the result of `loops_around_pass` for the training pass.
    """
    frames = running_frames()[::-1]
    loops = [(loop, running) for running in frames for loop in running.loops]
    renewing = set.intersection(*(set(_renewing(calls, frames)) for calls in creations))
    count = max((number for number, (loop, _) in enumerate(loops, 1) if loop in renewing), default=0)
    if count == len(loops):
        return None
    # `for run in range(args.runs):` with one run. The loop over epochs stays, even if it has only one round.
    with_passes = [
        at for at, (loop, running) in enumerate(loops) if loop in around_pass and not is_over_phases(loop, running)
    ]
    while count < max(with_passes, default=0) and _has_one_round(*loops[count]):
        count += 1
    AROUND_TRAINING.update(loop for loop, _ in loops[:count])
    AROUND_TRAINING.update(renewing)
    return _round(loops[:count])


def round_of_call() -> str:
    """Return the round of the loops around a call that has a whole training, as `trainer.train()` has."""
    return _round([(loop, running) for running in reversed(running_frames()) for loop in running.loops])


def _round(loops: Sequence[tuple[Loop, Running]]) -> str:
    values = []
    for loop, running in loops:
        if isinstance(loop, ast.For) and not _has_one_round(loop, running):
            values += [
                value for value in map(running.value, variables(loop.target)) if type(value) in (int, float, str)
            ]
    return repr(values) if values else ""


def _has_one_round(loop: Loop, running: Running) -> bool:
    if not isinstance(loop, ast.For):
        return False
    items = loop.iter
    while isinstance(items, ast.Call) and called_name(items) in ("enumerate", "tqdm") and items.args:
        items = items.args[0]
    value = running.value(items)
    return is_plain(value) and running.value(ast.Call(ast.Name("len"), [items], [])) == 1


def _renewing(creation: Calls, frames: Sequence[Running]) -> Iterator[ast.AST]:
    """Yield the running loops and functions that create this optimizer again in each round or call."""
    shared = 0
    for call, running in zip(creation, frames, strict=False):
        if call.scope.node is not running.scope.node:
            break
        shared += 1
        if call.line != running.line:
            break
    # The line of the training in each function of the creation; 0 if that function has returned.
    lines = [running.line for running in frames[:shared]] + [0] * (len(creation) - shared)
    for at in reversed(range(len(creation))):
        call, line = creation[at], lines[at]
        for loop in call.scope.loops_at(call.line):
            # `if epoch == 0: optimizer = ...` is lazy, but `if args.optimizer == "sgd":` is the same in each round.
            tested = {name for test in _bypasses(loop.body, call, line) for name in variables(test)}
            is_lazy = not tested.isdisjoint(assigned([loop])) or (tested and not _assigns_name(call))
            if _has_line(loop, line) and not is_lazy:
                yield loop
        if _may_reuse(call, line):
            return
        if line and not isinstance(call.scope.node, ast.Module):
            yield call.scope.node


def _may_reuse(call: Call, line: int) -> bool:
    """Return whether a further call of a function may keep the optimizer, as `if self.optimizer is None:` does."""
    function, statement = call.scope.node, call.scope.statement_at(call.line)
    if isinstance(statement, ast.Return) or getattr(function, "name", "") == "__init__":
        return False
    declarations = (node for node in walk(function.body) if isinstance(node, ast.Global | ast.Nonlocal))
    lasting = {*call.scope.parameters, *(name for node in declarations for name in node.names)}
    is_local = _assigns_name(call) and lasting.isdisjoint(assigned([statement]))
    returns_before = any(isinstance(node, ast.Return) and node.lineno < call.line for node in walk(function.body))
    if returns_before and not line:
        return True
    tested = {name for test in _bypasses(function.body, call, line) for name in variables(test)}
    # A local variable may have got the earlier optimizer, as by `optimizer = cache.get(model)`.
    return not tested.isdisjoint(assigned(function.body)) if is_local else bool(tested)


def _bypasses(body: Sequence[ast.stmt], call: Call, line: int) -> list[ast.expr]:
    """Return the tests by which the script may get to its training in `line` without creating an optimizer."""
    targets = set(assigned([call.scope.statement_at(call.line)]))
    around = (node for node in walk(body) if _has_line(node, call.line) and not _has_line(node, line))
    tests: list[ast.expr] = []
    for node in around:
        if isinstance(node, ast.If) and not _always_creates([node], targets):
            tests.append(node.test)
        elif isinstance(node, ast.IfExp | ast.BoolOp):  # `optimizer = optimizer or SGD(...)`
            choices = [node.body, node.orelse] if isinstance(node, ast.IfExp) else node.values
            if not all(isinstance(choice, ast.Call) for choice in choices):
                tests.append(node)
    return tests


def _always_creates(statements: Sequence[ast.stmt], targets: set[str]) -> bool:
    """Return whether each way through these statements raises, or assigns the result of a call to `targets`."""
    for statement in statements:
        match statement:
            case ast.Raise():
                return True
            case ast.Assign(_, ast.Call()) if targets and targets <= set(assigned([statement])):
                return True
            case ast.If(_, body, orelse) if _always_creates(body, targets) and _always_creates(orelse, targets):
                return True
    return False


def _assigns_name(call: Call) -> bool:
    """Return whether a line assigns plain variables, and no attribute or item."""
    targets = assigned([call.scope.statement_at(call.line)])
    return bool(targets) and all(map(str.isidentifier, targets))


def _has_line(node: ast.AST, line: int) -> bool:
    return isinstance(node, ast.stmt | ast.expr) and node.lineno <= line <= (node.end_lineno or 0)
