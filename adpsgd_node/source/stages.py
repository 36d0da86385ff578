"""Find out whether a script may train again after its running loop, and how a wrapper reads its loader."""

from __future__ import annotations

import ast
import functools
from collections.abc import Iterator, Sequence
from types import FunctionType

from adpsgd_node.source.frames import Running
from adpsgd_node.source.syntax import SOURCES, Function, called_name, function_at, is_at_header, tree_of, walk
from adpsgd_node.source.values import UNKNOWN, Namespace, is_optimizer, is_own, outer_variables, unwrapped, value_of

_COMPREHENSION = ast.ListComp | ast.SetComp | ast.DictComp | ast.GeneratorExp


def trains_again(frames: Sequence[Running]) -> bool:
    """Return whether the script may train again after its outermost loop, as a second stage does.

    frames: the functions that are running during an optimizer step, the outermost first.
    """
    search = _Search(frames)
    for running in frames:
        loops = running.loops
        search.callers.add(running.scope.node)
        if running.scope.file in SOURCES:
            if not loops and any(_repeats_call(one, running.line) for one in walk([running.statement])):
                return True
            later = _following(running.scope.node.body, (loops[0].end_lineno or 0) if loops else running.line)
            returns = [one for one in walk(loops[:1]) if isinstance(one, ast.Return)]
            if search.trains([*later, *returns], running.variables, in_loop=False):
                return True
            if not loops and sum(search.is_running(one, running.variables) for one in _calls([running.statement])) > 1:
                return True
        if loops:
            break
    return False


def begins_again(running: Running) -> bool:
    """Return whether a function that takes a batch from a loader begins a further pass when that pass has ended."""
    loops = running.loops
    iterates = any(isinstance(one, ast.YieldFrom) for one in walk([running.statement]))
    if loops and is_at_header(loops[-1], running.line):
        loops, iterates = loops[:-1], True
    handlers = [one for one in walk(running.scope.node.body) if isinstance(one, ast.ExceptHandler)]
    return (iterates and bool(loops)) or any(called_name(one) == "iter" for one in _calls([*loops, *handlers]))


class _Search:
    """Looks for training in statements that have not run yet. A call that cannot be resolved is judged by its name."""

    def __init__(self, frames: Sequence[Running]) -> None:
        self._running = {one.scope.node for one in frames}
        self.callers: set[ast.AST] = set()
        """The functions that are still running when the statements run."""
        self._seen: set[tuple[Function, bool]] = set()

    def trains(self, statements: Sequence[ast.stmt], namespace: Namespace, *, in_loop: bool) -> bool:
        """Return whether statements call a function that is training, or step an optimizer in a loop.

        A single step after the training loop only uses up the gradients that the loop has accumulated.
        """
        looped = set(_calls([one for one in walk(statements) if isinstance(one, ast.For | ast.While | _COMPREHENSION)]))
        has_backward = any(called_name(one) == "backward" for one in _calls(statements))
        for call in _calls(statements):
            repeats = in_loop or call in looped
            if repeats and isinstance(call.func, ast.Attribute) and call.func.attr == "step":
                owner, *given = (value_of(one, namespace) for one in (call.func.value, *call.args))
                if any(map(is_optimizer, [owner, *given])) or (owner is UNKNOWN and (has_backward or not given)):
                    return True
            for function, inner in _functions(call, namespace, self.callers):
                if function in self._running:
                    return True
                if inner is not None and (function, repeats) not in self._seen:
                    self._seen.add((function, repeats))
                    if self.trains(function.body, inner, in_loop=repeats):
                        return True
        return False

    def is_running(self, call: ast.Call, namespace: Namespace) -> bool:
        function = unwrapped(value_of(call.func, namespace))[0]
        return type(function) is FunctionType and function_at(function.__code__) in self._running


def _functions(
    call: ast.Call, namespace: Namespace, callers: set[ast.AST]
) -> Iterator[tuple[Function, Namespace | None]]:
    """Yield the functions that a call may run or pass on, each with its variables; these are None for a library's.

    One of its own `callers` is passed on only to be inspected, as for its arguments: running it would be a recursion.
    """
    given = [value_of(one, namespace) for one in call.args]
    if (called := value_of(call.func, namespace)) is UNKNOWN and not _may_set_mode(call):
        yield from ((one, {}) for one in _functions_in(tuple(SOURCES)).get(called_name(call), ()))
    for one in (called, *filter(is_own, given)):
        function, bound, _ = unwrapped(one)
        if type(function) is FunctionType and (source := function_at(function.__code__)) is not None:
            if one is not called and source in callers:
                continue
            names = function.__code__.co_varnames
            own = dict.fromkeys(names, UNKNOWN) | dict(zip(names, [*bound, *given] * (one is called), strict=False))
            yield source, outer_variables(function).new_child(own) if is_own(function) else None


def _may_set_mode(call: ast.Call) -> bool:
    """Return whether a call looks like torch's `model.train()`, and no method of the project can be meant."""
    methods = (one for one in _functions_in(tuple(SOURCES)).get("train", ()) if one.col_offset)
    return (
        isinstance(call.func, ast.Attribute) and call.func.attr == "train" and len(call.args) < 2 and not any(methods)
    )


def _calls(nodes: Sequence[ast.AST]) -> list[ast.Call]:
    return [one for one in walk(nodes) if isinstance(one, ast.Call)]


def _repeats_call(node: ast.AST, line: int) -> bool:
    """Return whether an expression in this line is a loop, such as a comprehension or `map(train, folds)`."""
    if isinstance(node, ast.Call):  # no frame shows the loop inside a function that is written in C
        return called_name(node).endswith("map") or any(one.arg == "key" for one in node.keywords)
    return isinstance(node, _COMPREHENSION) and node.lineno <= line <= (node.end_lineno or 0)


def _following(statements: Sequence[ast.stmt], line: int) -> list[ast.stmt]:
    """Return the statements that run after the one at `line`, without the other branches of an `if` around it."""
    for at, node in enumerate(statements):
        if node.lineno <= line <= (node.end_lineno or 0):
            blocks = (getattr(node, field, ()) for field in ("body", "orelse", "finalbody"))
            return [*(one for block in blocks for one in _following(block, line)), *statements[at + 1 :]]
    return []


@functools.lru_cache(maxsize=1)
def _functions_in(files: tuple[str, ...]) -> dict[str, list[Function]]:
    """Return the functions in these files by name."""
    found: dict[str, list[Function]] = {}
    for node in (node for file in files if (tree := tree_of(file)) for node in ast.walk(tree)):
        if isinstance(node, Function):
            found.setdefault(node.name, []).append(node)
    return found
