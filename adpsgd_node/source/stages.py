"""Find out whether a script may train again after its running loop, and how a wrapper reads its loader."""

from __future__ import annotations

import ast
import functools
import inspect
import itertools
import sys
from collections import ChainMap, Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from types import FunctionType, MethodType
from typing import Any, NamedTuple

from adpsgd_node.source.frames import Running
from adpsgd_node.source.scope import AROUND_TRAINING, WAITING_OPTIMIZERS
from adpsgd_node.source.syntax import SOURCES, Function, called_name, function_at, is_at_header, tree_of, walk
from adpsgd_node.source.values import (
    UNKNOWN,
    Namespace,
    attributes_of,
    is_optimizer,
    is_own,
    outer_variables,
    unwrapped,
    value_of,
)

_COMPREHENSION = ast.ListComp | ast.SetComp | ast.DictComp | ast.GeneratorExp


def trains_again(frames: Sequence[Running]) -> bool:
    """Return whether the script may train again after its outermost loop, as a second stage does.

    A call of a function in `AROUND_TRAINING` does not count, as it creates a new optimizer. Nor does the
    code from which on the script has gone on to its next training.

    frames: the functions that are running during an optimizer step, the outermost first.
    """
    search = _Search(frames)
    for at, running in enumerate(frames):
        loops = running.loops
        calls_stage = not loops and not any(inner.scope.node in AROUND_TRAINING for inner in frames[at + 1 :])
        search.callers.add(running.scope.node)
        if running.scope.file in SOURCES:
            if calls_stage and any(_repeats_call(one, running.line) for one in walk([running.statement])):
                return True
            later = _following(running.scope.node.body, (loops[0].end_lineno or 0) if loops else running.line)
            later = list(itertools.takewhile(functools.partial(_is_of_same_training, search, running), later))
            returns = [one for one in walk(loops[:1]) if isinstance(one, ast.Return)]
            if search.trains([*later, *returns], running.variables, in_loop=False):
                return True
            if (
                calls_stage
                and sum(search.is_running(one, running.variables) for one in _calls([running.statement])) > 1
            ):
                return True
        if loops:
            break
    return False


def _is_of_same_training(search: _Search, running: Running, statement: ast.stmt) -> bool:
    """Return False for a statement that plainly creates an optimizer, or trains with one of `WAITING_OPTIMIZERS`."""
    used: list[ast.expr] = []
    match statement:
        case ast.Assign(_, ast.Call() as call) | ast.AnnAssign(_, _, ast.Call() as call) | ast.Expr(ast.Call() as call):
            kind, base = running.value(call.func), getattr(sys.modules.get("torch.optim"), "Optimizer", None)
            if base is not None and issubclass(type(kind), type) and issubclass(kind, base):
                return False
            if search.is_running(call, running.variables):
                used = [*call.args, *(keyword.value for keyword in call.keywords)]
        case ast.For() | ast.While():
            methods = (call.func for call in _calls([statement]) if isinstance(call.func, ast.Attribute))
            used = [method.value for method in methods if method.attr == "step"]
    optimizers = {id(value) for value in map(running.value, used) if is_optimizer(value)}
    return not (optimizers and optimizers <= WAITING_OPTIMIZERS)


def begins_again(running: Running) -> bool:
    """Return whether a function that takes a batch from a loader begins a further pass when that pass has ended."""
    loops = running.loops
    iterates = any(isinstance(one, ast.YieldFrom) for one in walk([running.statement]))
    if loops and is_at_header(loops[-1], running.line):
        loops, iterates = loops[:-1], True
    handlers = [one for one in walk(running.scope.node.body) if isinstance(one, ast.ExceptHandler)]
    return (iterates and bool(loops)) or any(called_name(one) == "iter" for one in _calls([*loops, *handlers]))


@dataclass(frozen=True)
class _Instance:
    """Stands for an object that the script has yet to create."""

    of_class: type


class _Defined(NamedTuple):
    """A function in the project's source."""

    function: Function
    file: str
    is_attribute: bool
    """Whether an object may have it: it is a method or an inner function, or is stored, as by `self.fit = fit`."""


class _Search:
    """Looks for training in statements that have not run yet.

    A call that cannot be resolved may run each of the project's functions that such a call can reach, as a target that
    leaves out a stage would cut the training short.
    """

    def __init__(self, frames: Sequence[Running]) -> None:
        self._running = {one.scope.node for one in frames}
        self.callers: set[ast.AST] = set()
        """The functions that are still running when the statements run."""
        self._seen: set[tuple[Function, bool, frozenset[type]]] = set()
        """The functions that were searched, with the classes of their new objects, whose methods differ."""

    def trains(self, statements: Sequence[ast.stmt], namespace: Namespace, *, in_loop: bool) -> bool:
        """Return whether statements call a function that is training, or step an optimizer in a loop.

        A single step after the training loop only uses up the gradients that the loop has accumulated.
        """
        namespace = _with_later_names(statements, namespace)
        looped = set(_calls([one for one in walk(statements) if isinstance(one, ast.For | ast.While | _COMPREHENSION)]))
        has_backward = any(called_name(one) == "backward" for one in _calls(statements))
        for call in _calls(statements):
            repeats = in_loop or call in looped
            if repeats and isinstance(call.func, ast.Attribute) and call.func.attr == "step":
                owner, *given = (value_of(one, namespace) for one in (call.func.value, *call.args))
                is_unknown = owner is UNKNOWN or type(owner) is _Instance
                if any(map(is_optimizer, [owner, *given])) or (is_unknown and (has_backward or not given)):
                    return True
            for function, inner in _functions(call, namespace, self.callers):
                if function in AROUND_TRAINING:
                    continue
                if function in self._running:
                    return True
                classes = frozenset(value.of_class for value in (inner or {}).values() if type(value) is _Instance)
                if inner is not None and (function, repeats, classes) not in self._seen:
                    self._seen.add((function, repeats, classes))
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
    given = [_value(argument, namespace) for argument in call.args]
    named = {keyword.arg: _value(keyword.value, namespace) for keyword in call.keywords if keyword.arg}
    if (called := _value(call.func, namespace)) is UNKNOWN:
        yield from _reachable(call)
    for one in (called, *filter(is_own, [*given, *named.values()])):
        function, bound, _ = unwrapped(one)
        if type(function) is FunctionType and (source := function_at(function.__code__)) is not None:
            if one is not called and source in callers:
                continue
            names = function.__code__.co_varnames
            own = dict.fromkeys(names, UNKNOWN) | dict(zip(names, [*bound, *given] * (one is called), strict=False))
            own |= {name: value for name, value in named.items() if one is called and name in own}
            yield source, outer_variables(function).new_child(own) if is_own(function) else None


def _reachable(call: ast.Call) -> Iterator[tuple[Function, Namespace]]:
    """Yield the project's functions that an unresolved call may run, each with the modules that it sees.

    `thing.run()` does not run a plain function `run`, unless `thing` is that function's module.
    """
    owner = ast.unparse(call.func.value).rpartition(".")[2] if isinstance(call.func, ast.Attribute) else None
    for function, file, is_attribute in _functions_in(tuple(SOURCES)).get(called_name(call), ()):
        if owner is None or is_attribute or owner in Path(file).with_suffix("").parts[-2:]:
            arguments = {node.arg: UNKNOWN for node in ast.walk(function.args) if isinstance(node, ast.arg)}
            yield function, _imported(getattr(tree_of(file), "body", [])) | arguments


def _value(expression: ast.expr, namespace: Namespace) -> Any:
    """Like `value_of`, but also find the objects that calls of classes will create, and their methods."""
    match expression:
        case ast.Call(called) if issubclass(type(kind := value_of(called, namespace)), type) and kind is not super:
            return _Instance(kind)
        case ast.Attribute(owner, name) if type(instance := _value(owner, namespace)) is _Instance:
            method = inspect.getattr_static(instance.of_class, name, None)
            return MethodType(method, instance) if type(method) is FunctionType else UNKNOWN
    return value_of(expression, namespace)


def _with_later_names(statements: Sequence[ast.stmt], namespace: Namespace) -> Namespace:
    """Add what these statements import, and the new objects that they assign to a variable once."""
    nodes = list(walk(statements))
    stores = Counter(node.id for node in nodes if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store))
    later = ChainMap(_imported(statements), dict(namespace))
    for node in nodes:
        match node:
            case ast.Assign([ast.Name(name)], value) if stores[name] == 1 and later.get(name, UNKNOWN) is UNKNOWN:
                later[name] = instance if type(instance := _value(value, later)) is _Instance else UNKNOWN
    return later


def _imported(statements: Sequence[ast.stmt]) -> dict[str, Any]:
    """Return the values that the imports among these statements bind, as far as their modules are loaded."""
    found: dict[str, Any] = {}
    for node in walk(statements):
        if isinstance(node, ast.Import):
            for alias in node.names:
                module = alias.name if alias.asname else alias.name.partition(".")[0]
                found[alias.asname or module] = sys.modules.get(module, UNKNOWN)
        elif isinstance(node, ast.ImportFrom) and not node.level:
            values = attributes_of(sys.modules.get(node.module or ""))
            found |= {alias.asname or alias.name: values.get(alias.name, UNKNOWN) for alias in node.names}
    return found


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
def _functions_in(files: tuple[str, ...]) -> dict[str, list[_Defined]]:
    """Return the functions in these files by name."""
    found: dict[str, list[_Defined]] = {}
    for file in files:
        nodes = list(ast.walk(tree)) if (tree := tree_of(file)) else []
        values = (node.value for node in nodes if isinstance(node, ast.Assign | ast.keyword))
        stored = {value.id for value in values if isinstance(value, ast.Name)}
        for node in nodes:
            if isinstance(node, Function):
                is_attribute = node.col_offset > 0 or node.name in stored
                found.setdefault(node.name, []).append(_Defined(node, file, is_attribute))
    return found
