"""Trace one round of the training loop through the source, to find what its learning rate and its loss depend on.

The trace goes through both sides of each branch, and into the project's functions that the round calls. The running
frames show which object a variable holds. So a parameter group is known by being one, and no variable's name matters.

The round is traced twice. The first trace only finds the variables that the round changes. The second takes all others
for constants, and leaves out the branches that these rule out.
"""

from __future__ import annotations

import ast
import copy
import functools
import inspect
from collections.abc import Collection, Hashable, MutableSequence, Sequence
from dataclasses import dataclass, field
from types import CodeType, FunctionType
from typing import Any

from adpsgd_node.source.formula import as_numbers
from adpsgd_node.source.frames import Running
from adpsgd_node.source.graph import Assignment, Graph, Start, Value, combined, either, term_of
from adpsgd_node.source.syntax import Loop, called_name, function_at, incremented, is_variable, key_of, outer_key, walk
from adpsgd_node.source.values import (
    UNKNOWN,
    Namespace,
    attributes_of,
    is_arithmetic,
    is_optimizer,
    is_own,
    is_plain,
    optimizer_in,
    outer_variables,
    unwrapped,
    value_of,
)

MAX_NUMBERS = 3
"""Most numbers of a range for which the body of an inner loop is traced."""
MAX_ROUNDS = 12
"""Most items of a list, such as parameter groups or callbacks, for which the body of an inner loop is traced."""

CONTENT = object()
"""Stands in the key of a variable for all that a list, dict or iterator holds."""
_RESULT = object()
"""The key of the value that a function returns."""
_RATE = "lr"
_IN_PLACE = {"mul_": ast.Mult, "div_": ast.Div, "add_": ast.Add, "sub_": ast.Sub}
"""Methods that change a rate which is a tensor."""

Variables = dict[Hashable, Value]


def trace(frames: Sequence[Running], loop: Loop, counters: Collection[str]) -> Graph:
    """Return the graph of a loop's round. Call it during an optimizer step.

    frames: the running functions from that of the loop inward.
    counters: the keys of the increments whose variables follow the run.
    """
    first = Trace(frames, counters, None)
    first.round(loop).close()
    return Trace(frames, counters, first).round(loop)


@dataclass(eq=False)
class Call:
    """A function that is being traced."""

    code: CodeType
    namespace: Namespace
    route: tuple[object, ...]
    """The calls that have led here, which tell its local variables from those of another call."""
    running: Running | None = None
    returns: list[tuple[Value, Variables]] = field(default_factory=list)
    """The condition and the variables of each `return` so far."""

    def key(self, name: str) -> Hashable:
        return (self.route, name) if self.is_local(name) else outer_key(self.code, name)

    def is_local(self, name: str) -> bool:
        """Return whether only this call sees a variable. The closures that the trace enters are of running calls."""
        if name in self.code.co_cellvars:
            return self.running is None
        return name in self.code.co_varnames


class Trace:
    """Goes through the statements of a round once."""

    max_depth = 8
    """Most calls inside each other that are traced."""
    max_expressions = 10_000
    """Expressions after which the trace enters no further function, except on the way to the optimizer step."""

    def __init__(self, frames: Sequence[Running], counters: Collection[str], first: Trace | None) -> None:
        self._graph, self._counters, self._first = Graph(), counters, first
        self._changed: dict[Hashable, Any] = {}
        """The variables that the round assigns, each with its present value."""
        self.settings: set[Hashable] = set()
        """Those of them that are in a parameter group."""
        self._counted: Variables = {}
        self._frames = list(frames[1:])
        """The running functions that the trace has not entered yet."""
        self._package = frames[0].module.partition(".")[0]
        self._call = Call(frames[0].frame.f_code, frames[0].variables, (), frames[0])
        self._variables: Variables = {}
        self._path = Value(known=True, term="True")
        self._continues: list[tuple[Value, Variables]] = []
        self._branches: list[tuple[str, int]] = []
        self._expressions, self._in_module = 0, False

    def round(self, loop: Loop) -> Graph:
        graph = self._graph
        if isinstance(loop, ast.For):
            for target in _targets(loop.target):
                key, present, _ = self._place(target)
                self._assign(target, self._start(key, present), loop)
            graph.header = graph.assignments[:]
        self._body_of_loop(loop)
        for key, start in graph.starts.items():
            start.final = self._variables.get(key)
        return graph

    # Statements

    def _block(self, statements: Sequence[ast.stmt]) -> bool:
        """Trace statements; return whether the statement after them can be reached."""
        return all(map(self._statement, statements))

    def _statement(self, node: ast.stmt) -> bool:
        call = self._call
        match node:
            case ast.If(test):
                condition = self._test(test)
                self._go_to_step(node)
                return self._branch(node, condition)
            case ast.For(target, iterable):
                whole = self._value(iterable)
                self._go_to_step(node)
                for item in self._items(whole) or [Value(data=[whole])]:
                    self._assign(target, item, node)
                    self._body_of_loop(node)
                    if self._expressions > self.max_expressions:
                        break
            case ast.While(test, body):
                self._body_of_loop(ast.While(test, [ast.copy_location(ast.If(test, body, []), node)], []))
            case ast.With(_, body):
                return self._block(body)
            case ast.Try(body, _, orelse, finalbody):
                return self._block([*body, *orelse, *finalbody])
            case ast.Match(subject, cases):
                return self._block(_as_branches(subject, cases))
            case ast.Assign() | ast.AugAssign() if (branch := _as_branch(node)) is not None:
                self._branch(branch, self._test(branch.test))
            case ast.Assign(targets, value):
                result = self._value(value)
                for target in targets:
                    self._assign(target, result, node)
            case ast.AnnAssign(target, _, ast.expr() as value):
                self._assign(target, self._value(value), node)
            case ast.AugAssign(target, sign, value):
                self._assign(target, self._value(ast.BinOp(target, sign, value)), node)
            case ast.Expr(value):
                if self._value(value).is_opaque:
                    self._graph.calls.append(self._store(node, UNKNOWN, Value(), node))
                    del self._variables[node]
            case ast.Return(value):
                result = self._value(value or ast.Constant(None))
                self._go_to_step(node)
                call.returns.append((self._path, self._variables | {_RESULT: result}))
            case ast.Continue() | ast.Break() if isinstance(node, ast.Continue) or not self._leaves_round(node):
                self._continues.append((self._path, dict(self._variables)))
        self._go_to_step(node)
        return not isinstance(node, ast.Return | ast.Continue | ast.Break | ast.Raise)

    def _leaves_round(self, node: ast.stmt) -> bool:
        """Return whether a `break` belongs to a loop around the optimizer step."""
        running = self._call.running
        return running is not None and running.scope.loops_at(node.lineno)[-1] in running.loops

    def _branch(self, node: ast.If, condition: Value) -> bool:
        path, before, running = self._path, self._variables, self._call.running
        has_step = running is not None and node.lineno <= running.line <= (node.end_lineno or 0)
        if (truth := self._truth(condition)) is not None and not has_step:
            return self._block(node.body if truth else node.orelse)
        ends, early = [], self._early_ends()
        self._branches.append((self._call.code.co_filename, node.lineno))
        for test, block in ((condition, node.body), (combined("not", condition), node.orelse)):
            self._path, self._variables = combined("and", path, test), dict(before)
            if self._block(block):
                ends.append((test, self._variables, self._path))
        self._branches.pop()
        self._merge([end[:2] for end in ends])
        # A branch that ends the training puts no condition on what follows it, unlike one that ends only this round.
        self._path = path if early == self._early_ends() or not ends else combined("or", *(end[2] for end in ends))
        return bool(ends)

    def _early_ends(self) -> int:
        return len(self._continues) + len(self._call.returns if self._call.route else ())

    def _body_of_loop(self, loop: Loop) -> None:
        path, outer, returns = self._path, self._continues, len(self._call.returns)
        self._continues = []
        if self._block(loop.body):
            self._continues.append((self._path, self._variables))
        self._merge(self._continues)
        self._path, self._continues = path if returns == len(self._call.returns) else self._path, outer

    def _merge(self, ends: Sequence[tuple[Value, Variables]]) -> None:
        """Go on with the variables of the first of these ways whose condition holds."""
        merged = dict(ends[-1][1]) if ends else self._variables
        for condition, variables in ends[-2::-1]:
            for key in merged.keys() | variables.keys():
                one, other = variables.get(key), merged.get(key)
                if one is not other:
                    merged[key] = either(condition, one or self._earlier(key), other or self._earlier(key))
        self._variables = merged | self._counted  # a counter grows in each step, whatever tests surround it

    def _go_to_step(self, node: ast.stmt) -> None:
        """If this statement is running, note the optimizer step, or enter the function that leads there."""
        call = self._call
        if call.running is None or node is not call.running.statement:
            return
        if self._frames:  # a library has called it
            running = self._frames.pop(0)
            inner = Call(running.frame.f_code, running.variables, (*call.route, node), running)
            self._enter(inner, running.scope.node.body, {})
        elif not self._graph.to_step:
            self._graph.to_step.update(self._path.tests())
            self._note_rates()

    def _note_rates(self) -> None:
        settings = self._first.settings if self._first else ()
        self._graph.rates += [self._variables.get(key) or self._earlier(key) for key in settings]

    # Variables

    def _place(self, node: ast.expr) -> tuple[Hashable, Any, list[Value]]:
        """Return the key of a name, attribute or item, its present value, and the values of its owner and index."""
        if isinstance(node, ast.Name):
            return self._call.key(node.id), self._call.namespace.get(node.id, UNKNOWN), []
        assert isinstance(node, ast.Attribute | ast.Subscript)
        owner = self._value(node.value, whole=False)
        if isinstance(node, ast.Attribute):
            return key_in(owner, node.attr), value_of(f"owner.{node.attr}", {"owner": owner.known}), [owner]
        index = self._value(node.slice)
        present = value_of("owner[index]", {"owner": owner.known, "index": index.known})
        return key_in(owner, _as_key(index)), present, [owner, index]

    def _read(self, node: ast.expr) -> Value:
        key, present, parts = self._place(node)
        if self._changes(key):
            found = self._variables.get(key) or self._start(key, present)
            return found if len(parts) < 2 or parts[1].known is not UNKNOWN else Value(data=[found], selectors=parts)
        if isinstance(node, ast.Attribute):
            getter = inspect.getattr_static(type(parts[0].known), node.attr, None)
            if type(getter) is property and (result := self._traced(getter.fget, parts, {}, node)) is not None:
                return result
        if len(parts) == 2 and self._changes(key_in(parts[0], CONTENT)) and type(parts[0].known) is list:
            return Value(data=[self._with_content(parts[0])], selectors=parts[1:])  # its items may have moved
        term = term_of("{}[{}]", parts) if len(parts) == 2 else None
        return self._new(present, term, data=parts[:1], selectors=parts[1:])

    def _assign(self, target: ast.expr, value: Value, node: ast.stmt | ast.expr) -> None:
        if isinstance(target, ast.Tuple | ast.List):
            fits = value.items is not None and len(value.items) == len(target.elts)
            for at, part in enumerate(target.elts):
                self._assign(part, value.items[at] if value.items and fits else Value(data=[value]), node)
        elif isinstance(target, ast.Name | ast.Attribute | ast.Subscript):
            key, present, parts = self._place(target)
            if len(parts) == 2 and type(parts[0].known) is dict and {"params", _RATE} <= parts[0].known.keys():
                self.settings.add(key)
            elif len(parts) == 2 and parts[0].known is UNKNOWN:
                self._fill(parts[0], [value], node)
            elif parts and "_modules" in attributes_of(parts[0].known):
                self._graph.of_layers.add(key)
            self._store(key, present, value, node, ast.unparse(target))

    def _store(
        self, key: Hashable, present: Any, value: Value, node: ast.stmt | ast.expr, name: str = ""
    ) -> Assignment:
        file = self._call.code.co_filename
        # The frame shows the result of a call such as `self.optimizers()`.
        known = present if value.known is UNKNOWN and is_optimizer(present) else value.known
        stored = self._variables[key] = Assignment(
            known=known,
            term=value.term,
            data=[value],
            items=value.items,
            logic="and" if value.logic else "",
            key=key,
            variable=name,
            node=node,
            file=file,
            module=str(self._call.namespace.get("__name__")),
            path=self._path,
        )
        self._changed[key] = present
        self._graph.assignments.append(stored)
        if key_of(file, node) in self._counters and incremented(node):
            self._counted[key] = stored
        return stored

    def _fill(self, owner: Value, added: Sequence[Value], node: ast.stmt | ast.expr) -> Value:
        """Note that a container or iterator changes."""
        key = key_in(owner, CONTENT)
        earlier = self._variables.get(key) or (owner if owner.known is UNKNOWN else self._start(key, UNKNOWN))
        return self._store(key, UNKNOWN, Value(data=[earlier, *added]), node)

    def _with_content(self, owner: Value) -> Value:
        if (owner.known is UNKNOWN or is_plain(owner.known)) and self._changes(key := key_in(owner, CONTENT)):
            return self._variables.get(key) or self._start(key, UNKNOWN)
        return owner

    def _changes(self, key: Hashable) -> bool:
        return key in self._variables or (self._first is not None and key in self._first._changed)

    def _earlier(self, key: Hashable) -> Value:
        """Return what a variable has on a way on which the round has not assigned it."""
        present = (self._first or self)._changed.get(key, UNKNOWN)
        is_of_call = isinstance(key, tuple) and (isinstance(key[0], Value) or (type(key[0]) is tuple and key[0]))
        return Value() if is_of_call else self._start(key, present)

    def _start(self, key: Hashable, present: Any) -> Start:
        if key not in self._graph.starts:
            self._graph.starts[key] = Start(key=key, present=present, term=self._name(present))
        return self._graph.starts[key]

    def _new(self, known: Any, term: str | None = None, **fields: Any) -> Value:
        return Value(known=known, term=term if known is UNKNOWN else self._name(known), **fields)

    def _name(self, value: Any) -> str | None:
        """Return a new name under which terms can use a value; None if they cannot use it."""
        if not is_plain(value) and issubclass(type(value), MutableSequence) and as_numbers(value):  # Hydra's lists
            value = list(value)
        if not (is_plain(value) or is_arithmetic(value)):
            return None
        self._graph.names[name := f"_{len(self._graph.names)}"] = value
        return name

    # Expressions

    def _value(self, node: ast.expr, *, whole: bool = True) -> Value:
        """Trace an expression. whole: False if only one of its attributes or items is used."""
        self._expressions += 1
        match node:
            case ast.Constant(value):
                return self._new(value)
            case ast.Name() | ast.Attribute() | ast.Subscript():
                return self._with_content(self._read(node)) if whole else self._read(node)
            case ast.Call():
                return self._result(node)
            case ast.NamedExpr(target, value):
                self._assign(target, self._value(value), node)
                return self._read(target)
            case ast.IfExp(test, body, orelse):
                if (truth := self._truth(condition := self._test(test))) is not None:
                    return self._value(body if truth else orelse)
                return either(condition, self._value(body), self._value(orelse))
            case ast.BoolOp(kind, values):
                logic, parts = type(kind).__name__.lower(), list[Value]()
                for one in values:
                    truth = self._truth(part := self._test(one))
                    if truth is not (logic == "and") or one is values[-1]:
                        parts.append(part)
                    if truth is (logic == "or"):
                        break
                return parts[0] if len(parts) == 1 else combined(logic, *parts)
            case ast.UnaryOp(ast.Not(), operand):
                truth = self._truth(part := self._test(operand))
                return combined("not", part) if truth is None else self._new(not truth)
            case ast.BinOp(_, ast.Pow()):
                self._graph.powers.setdefault(node, power := self._computed(node))
                return power
            case ast.BinOp() | ast.UnaryOp() | ast.Compare() | ast.Tuple() | ast.List() | ast.Set():
                return self._computed(node)
            case ast.ListComp(item, [ast.comprehension(target, iterable, [])]):
                return self._listed(item, target, self._value(iterable))
            case ast.Lambda():
                return Value()
        inner = (one.iter if isinstance(one, ast.comprehension) else one for one in ast.iter_child_nodes(node))
        return Value(data=[self._value(one) for one in inner if isinstance(one, ast.expr)])

    def _listed(self, item: ast.expr, target: ast.expr, iterable: Value) -> Value:
        """Trace `[item for target in iterable]`, whose variables hide those of the function only meanwhile."""
        names = [one.id for one in _targets(target) if isinstance(one, ast.Name)]
        keys, items = list(map(self._call.key, names)), list[Value]()
        hidden = {key: self._variables[key] for key in keys if key in self._variables}
        for one in self._items(iterable) or [Value(data=[iterable])]:
            parts = [one] if isinstance(target, ast.Name) else one.items or ()
            self._variables.update(zip(keys, [*parts, *[Value(data=[one])] * len(keys)], strict=False))
            items.append(self._value(item))
            if self._expressions > self.max_expressions:
                break
        self._variables = {key: one for key, one in self._variables.items() if key not in keys} | hidden
        return Value(data=items)

    def _test(self, node: ast.expr) -> Value:
        is_modulo = isinstance(node, ast.BinOp) and isinstance(node.op, ast.Mod)
        return self._value(ast.Compare(node, [ast.NotEq()], [ast.Constant(0)]) if is_modulo else node)

    def _truth(self, value: Value) -> bool | None:
        """Return whether a condition always holds, or never; None if that may change."""
        truth = value_of("not value", {"value": value.known}) if self._first else UNKNOWN
        return None if truth is UNKNOWN else not truth

    def _computed(self, node: ast.expr) -> Value:
        """Trace an operator, or the display of a tuple, list or set."""
        parts: list[Value] = []

        def replaced(part: Any) -> Any:
            if not isinstance(part, ast.expr):
                return part
            parts.append(self._value(part))
            return ast.Name("{}")

        shape = ast.List(node.elts) if isinstance(node, ast.Set) else copy.copy(node)
        for name, part in ast.iter_fields(shape):
            setattr(shape, name, list(map(replaced, part)) if isinstance(part, list) else replaced(part))
        form, names = ast.unparse(shape), {f"_{at}": one.known for at, one in enumerate(parts)}
        # An empty list is about to be filled.
        known = value_of(form.format(*names), names) if parts else UNKNOWN
        match node:
            case ast.Compare(_, [ast.Eq() | ast.NotEq() | ast.In() | ast.NotIn()]) | ast.Compare(
                ast.BinOp(_, ast.Mod())
            ):
                data = 0
            case ast.BinOp(_, ast.Div()) if parts[0].known is UNKNOWN:
                data = 1
            case _:
                data = len(parts)
        items = parts if isinstance(node, ast.Tuple | ast.List) else None
        return self._new(known, term_of(form, parts), data=parts[:data], selectors=parts[data:], items=items)

    def _items(self, iterable: Value) -> Sequence[Value]:
        """Return the first items of an iterable; nothing if they are not known."""
        if iterable.items is None and type(iterable.known) in (list, tuple, range):
            most = MAX_NUMBERS if type(iterable.known) is range else MAX_ROUNDS
            return [self._new(one, data=[iterable]) for one in iterable.known[:most]]
        return (iterable.items or ())[:MAX_ROUNDS]

    # Calls

    def _result(self, node: ast.Call) -> Value:
        called = self._value(node.func, whole=False)
        owner = called.data[0] if isinstance(node.func, ast.Attribute) and called.data else Value()
        given = [self._value(one) for one in node.args]
        named = {str(one.arg): self._value(one.value) for one in node.keywords}
        arguments, name = [*given, *named.values()], called_name(node)
        if name == "backward":
            self._graph.losses.append(Value(data=[owner, *given], condition=self._path))
        is_holder = name.startswith("step") and not is_optimizer(owner.known) and optimizer_in(owner.known) is not None
        is_schedule = is_holder and not self._is_running(called.known)
        if is_schedule:
            self._graph.scheduling.update(self._branches)
        # The node itself moves a scheduler whose `step` takes no argument, unless that has a counter which follows.
        is_moved = is_schedule and not arguments and not self._has_counter(called.known)
        if not is_moved and (result := self._traced(called.known, given, named, node)) is not None:
            return result
        if is_schedule or (type(called.known) is FunctionType and _has_rate_for_optimizer(arguments)):
            self._set_by_library([owner, *arguments], node)
        elif name == "step" and is_optimizer(owner.known):
            self._note_rates()
        elif (result := self._by_builtin(node, called, owner, given)) is not None:
            return result
        return self._by_library(called, owner, given, named)

    def _by_library(self, called: Value, owner: Value, given: list[Value], named: dict[str, Value]) -> Value:
        """Return the result of a function whose source is not read."""
        parts = [called, *given, *named.values()]
        form = f"{{}}({', '.join([*['{}'] * len(given), *(f'{one}={{}}' for one in named)])})"
        names = {f"_{at}": one.known for at, one in enumerate(parts)}
        known = UNKNOWN if is_own(unwrapped(called.known)[0]) else value_of(form.format(*names), names)
        is_opaque = known is UNKNOWN and not is_arithmetic(called.known)
        term = None if named or is_opaque else term_of(form, parts)
        return self._new(known, term, data=[self._with_content(owner), *parts], is_opaque=is_opaque)

    def _by_builtin(self, node: ast.Call, called: Value, owner: Value, given: list[Value]) -> Value | None:
        """Trace a function of Python or a method of a tensor that iterates or stores; return None for other calls."""
        if called.known is next and given:
            return self._fill(given[0], (), node)
        if called.known is enumerate or called.known is zip:
            numbers = [self._new(tuple(range(MAX_ROUNDS))), *given[:1]] if called.known is enumerate else given
            columns = [self._items(one) for one in numbers]
            count = max(map(len, columns[called.known is enumerate :]), default=0)
            full = (one or [Value(data=[whole])] * count for one, whole in zip(columns, numbers, strict=True))
            return Value(data=given, items=[Value(data=row, items=row) for row in zip(*full, strict=False)])
        match node:
            case ast.Call(ast.Attribute(_, "append" | "extend" | "pop" | "popleft")):
                return self._fill(owner, given, node)
            case ast.Call(ast.Attribute(table, "get"), [key, *_]) if self._changes(key_in(owner, _as_key(given[0]))):
                return self._read(ast.Subscript(table, key))
            case ast.Call(ast.Attribute(table, "update"), positional, keywords) if type(owner.known) is dict:
                displays = (one for one in positional if isinstance(one, ast.Dict))
                pairs = [pair for one in displays for pair in zip(one.keys, one.values, strict=True)]
                for index, value in (*pairs, *((ast.Constant(one.arg), one.value) for one in keywords)):
                    self._assign(ast.Subscript(table, index or value), self._value(value), node)
            case ast.Call(ast.Attribute(tensor, "fill_" | "copy_"), [_]) if is_variable(tensor):
                self._assign(tensor, given[0], node)
            case ast.Call(ast.Attribute(tensor, method), [value]) if method in _IN_PLACE and is_variable(tensor):
                self._assign(tensor, self._value(ast.BinOp(tensor, _IN_PLACE[method](), value)), node)
        return None

    def _set_by_library(self, inputs: Sequence[Value], node: ast.Call) -> None:
        """Note a call such as `scheduler.step_update(step)` or `set_rate(optimizer, rate)`."""
        numbers = [one for one in inputs if one.term is not None]
        for optimizer in filter(None, (optimizer_in(one.known) for one in inputs)):
            for group in self._items(self._new(value_of("one.param_groups", {"one": optimizer}))):
                self.settings.add(key := key_in(group, _RATE))
                self._store(key, UNKNOWN, Value(data=numbers, is_opaque=True), node)

    def _has_counter(self, called: Any) -> bool:
        function = unwrapped(called)[0]
        source = function_at(function.__code__) if type(function) is FunctionType else None
        increments = filter(incremented, walk(source.body if source else ()))
        return any(key_of(function.__code__.co_filename, one) in self._counters for one in increments)

    def _is_running(self, called: Any) -> bool:
        function = unwrapped(called)[0]
        return type(function) is FunctionType and any(one.frame.f_code is function.__code__ for one in self._frames)

    def _traced(self, called: Any, given: list[Value], named: dict[str, Value], node: ast.expr) -> Value | None:
        """Trace a call through the source of its function; return None if that source is not to be read."""
        function, bound, bound_by_name = unwrapped(called)
        # Of a model, only the outermost `forward` is read, which may weigh the terms of the loss.
        if is_module := type(function) is not FunctionType and not self._in_module:
            function, bound, bound_by_name = unwrapped(value_of("module.forward", {"module": function}))
        if type(function) is not FunctionType or function.__code__.co_flags & inspect.CO_GENERATOR:
            return None
        caller, code = self._call, function.__code__
        is_here = caller.running is not None and node in ast.walk(caller.running.statement)
        at = next((at for at, one in enumerate(self._frames) if is_here and one.frame.f_code is code), None)
        is_near = is_own(function) or str(function.__module__).partition(".")[0] == self._package
        is_in_limits = len(caller.route) < self.max_depth and self._expressions < self.max_expressions
        if at is None and not (is_near and is_in_limits and code is not caller.code):
            return None
        try:
            arguments = inspect.signature(function).bind(*bound, *given, **bound_by_name | named)
        except (TypeError, ValueError):  # as for `f(*batch)`
            return None
        if (source := function_at(code)) is None:
            return None
        arguments.apply_defaults()
        unset = dict.fromkeys((*code.co_varnames, *code.co_cellvars), UNKNOWN)
        call = Call(code, outer_variables(function).new_child(unset), (*caller.route, node))
        if at is not None:
            call.running, self._frames = self._frames[at], self._frames[at + 1 :]
            call.namespace = call.running.variables
        was_in_module, self._in_module = self._in_module, self._in_module or is_module
        result = self._enter(call, source.body, arguments.arguments)
        self._in_module = was_in_module
        return result

    def _enter(self, call: Call, body: Sequence[ast.stmt], arguments: dict[str, Any]) -> Value:
        caller, path, self._call = self._call, self._path, call
        for name, given in arguments.items():
            rest = given.values() if type(given) is dict else given if type(given) is tuple else ()  # of `*` and `**`
            data = [one for one in rest if issubclass(type(one), Value)]
            is_traced = issubclass(type(given), Value)
            self._variables[call.key(name)] = given if is_traced else Value(data=data) if data else self._new(given)
        if self._block(body):
            call.returns.append((self._path, self._variables | {_RESULT: self._new(None)}))
        self._merge(call.returns)
        self._call, self._path = caller, path
        for name in filter(call.is_local, (*call.code.co_varnames, *call.code.co_cellvars)):
            self._variables.pop(call.key(name), None)
        return self._variables.pop(_RESULT, Value())


def key_in(owner: Value, part: object) -> Hashable:
    """Return the key of an object's attribute, item or `CONTENT`."""
    return owner if owner.known is UNKNOWN else id(owner.known), part


def _as_key(index: Value) -> object:
    return index.known if type(index.known) in (str, int) else CONTENT


def _has_rate_for_optimizer(arguments: Sequence[Value]) -> bool:
    """Return whether a function gets nothing but an optimizer and numbers, unlike one that saves a checkpoint."""
    others = [one for one in arguments if not is_optimizer(one.known)]
    return 0 < len(others) < len(arguments) and all(one.term and type(one.known) is not str for one in others)


def _targets(node: ast.expr) -> list[ast.expr]:
    """Return the single variables in the target of a `for` loop."""
    if isinstance(node, ast.Tuple | ast.List):
        return [one for part in node.elts for one in _targets(part)]
    return [node] * is_variable(node)


@functools.cache
def _as_branch(node: ast.Assign | ast.AugAssign) -> ast.If | None:
    """Return `if c: x = a` for a statement that mostly changes nothing, as `x = a if c else x`; else None."""
    same = ast.unparse(node.targets[0]) if isinstance(node, ast.Assign) else None
    neutral = [same] if same else ["0", "0.0"] if incremented(node) else ["1", "1.0"]
    changing = copy.copy(node)
    match node.value:
        case ast.IfExp(test, body, orelse) if ast.unparse(orelse) in neutral:
            changing.value = body
        case ast.IfExp(test, body, orelse) if ast.unparse(body) in neutral:
            changing.value, test = orelse, ast.UnaryOp(ast.Not(), test)
        case ast.Call(ast.Attribute(table, "get"), [key, default]) if ast.unparse(default) in neutral:
            changing.value, test = ast.Subscript(table, key), ast.Compare(key, [ast.In()], [table])
        case _:
            return None
    return ast.copy_location(ast.If(test, [changing], []), node)


def _as_branches(subject: ast.expr, cases: Sequence[ast.match_case]) -> list[ast.stmt]:
    """Return the cases of a `match` as `if` and `else`. A pattern other than plain values becomes an unknown test."""
    if not cases:
        return []
    pattern, guard = cases[0].pattern, cases[0].guard
    options = pattern.patterns if isinstance(pattern, ast.MatchOr) else [pattern]
    values = [one.value for one in options if isinstance(one, ast.MatchValue)]
    test: ast.expr = ast.Compare(subject, [ast.In()], [ast.List(values)])
    if guard is not None or len(values) < len(options):
        test = ast.Constant(True) if guard is None and ast.unparse(pattern) == "_" else ast.Starred(subject)
    return [ast.copy_location(ast.If(test, cases[0].body, _as_branches(subject, cases[1:])), pattern)]
