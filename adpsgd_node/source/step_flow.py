"""Trace a step with its micro-batches, for `divisible` to judge.

This is the trace of `flow` with one answer for all that is unknown: code that is not read depends on everything that it
is given, that these objects hold, and that it names. If its result is dropped, it has changed the object that it got.
"""

from __future__ import annotations

import ast
import dis
import functools
import inspect
import numbers
from collections import defaultdict
from collections.abc import Collection, Hashable, Iterable, Iterator, MutableSequence, Sequence
from dataclasses import dataclass
from types import CodeType, FunctionType, GeneratorType, ModuleType
from typing import Any

from adpsgd_node.source.accumulation import Candidate, Form
from adpsgd_node.source.branches import branch_key
from adpsgd_node.source.flow import CONTENT, Call, Trace, key_in
from adpsgd_node.source.frames import Running, local_variables
from adpsgd_node.source.graph import Assignment, Graph, Start, Value, reachable
from adpsgd_node.source.syntax import Loop, assigned, called_name, last_name, outer_key, walk
from adpsgd_node.source.values import (
    UNKNOWN,
    attributes_of,
    is_optimizer,
    is_own,
    outer_variables,
    unwrapped,
    value_of,
)

_TOOLS = frozenset({"Accelerator", "Fabric", "GradScaler"})
"""Classes of libraries that run the backward pass, and whose other methods, such as `log`, do not affect it."""
_WRAPPERS = {
    "DistributedDataParallel": "module",
    "DataParallel": "module",
    "OptimizedModule": "_orig_mod",
    "_FabricModule": "_forward_module",
}
"""Modules of libraries that only pass a call on, each with the attribute that has the script's model."""
_NO_SYNC = frozenset({"no_sync", "no_backward_sync", "require_backward_grad_sync", "set_requires_gradient_sync"})
"""The switches with which the ranks of a node put off their all-reduce. They do not change the step's gradient."""
_READING = frozenset({"print", "save"})
"""Functions whose result is dropped, but which store nothing in the object that they get."""


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class Event:
    """Something that a statement does."""

    value: Value
    """The stored value, or all inputs of a call."""
    node: Any
    file: str
    path: Value
    """The condition under which the statement runs."""
    is_inside: bool
    """Whether it runs in the loop over micro-batches."""
    order: int


def trace_step(frames: Sequence[Running], candidate: Candidate, dormant: Collection[str]) -> StepTrace | None:
    """Trace the innermost running loop that has a candidate's micro-batches; None if there is no such loop.

    frames: the running functions during an optimizer step, the outermost first.
    dormant: the keys of the branches that the trace leaves out.
    """
    loops = [(at, loop) for at, running in enumerate(frames) for loop in running.loops]
    while loops:
        at, loop = loops.pop()
        staged = _set_by_outer_loops(frames[: at + 1], loops)
        first = StepTrace(frames[at:], candidate, staged, dormant, None)
        first.round(loop).close()
        if first.has_region:
            second = StepTrace(frames[at:], candidate, staged, dormant, first)
            second.round(loop).close()
            return second
    return None


def _set_by_outer_loops(frames: Sequence[Running], loops: Sequence[tuple[int, Loop]]) -> set[str]:
    """Return the last names of what may differ in another round of these loops, such as the epoch."""
    names = {last_name(variable) for _, loop in loops for variable in assigned([loop])}
    for running in frames[loops[0][0] + 1 :] if loops else ():
        names.update(name for name in running.frame.f_code.co_varnames if running.variables[name] is not None)
    return names


class StepTrace(Trace):
    """One round of a loop. A variable that a micro-batch leaves to the next one is a `Start`, in an inner loop too."""

    max_depth, max_expressions = 16, 50_000

    def __init__(
        self,
        frames: Sequence[Running],
        candidate: Candidate,
        staged: Collection[str],
        dormant: Collection[str],
        first: StepTrace | None,
    ) -> None:
        """staged: the names that are constant in this loop, but must rule out no branch."""
        super().__init__(frames, (), first)
        self.has_region = False
        """Whether the round has led to the candidate."""
        self.losses: list[Event] = []
        self.steps: list[Event] = []
        """The calls of `backward`, and those of an optimizer's `step`."""
        self.stores: list[Event] = []
        self.effects: list[Event] = []
        """The assignments, and the calls of unread code that may change something."""
        self.queries: list[Event] = []
        """The other calls of unread code, whose result is used."""
        self.optimizers: list[Any] = []
        self.contexts: list[Event] = []
        self.breaks: list[Event] = []
        """The objects of `with`, and each `break` of the loop over micro-batches."""
        self.unread: list[Event] = []
        """The calls of the project's code that cannot be followed."""
        self.origins: dict[Value, tuple[str, Any]] = {}
        """The file and the expression from which each value comes."""
        self.values = defaultdict[ast.AST, list[Value]](list)
        self.indices: set[Value] = set()
        """The values that stand between square brackets."""
        self.objects: dict[Value, Any] = {}
        """What the running frames show for some values that are not constant."""
        self.prepared: set[Value] = set()
        self.restarted: set[Hashable] = set()
        """The values that exist when an inner loop begins, and those of its variables that the step has set by then."""
        self.header: dict[Hashable, Value] = {}
        """The variables in the header of a loop with a gate, each with what the loop iterates over."""
        self.assumed: dict[Value, tuple[str, Value]] = {}
        """The constants that stand for tests with a dormant branch, each with that branch and the test's own value."""
        self.skipped: set[ast.AST] = set()
        """The nodes in the blocks of these branches."""
        self._candidate, self._staged, self._dormant = candidate, staged, dormant
        self._is_inside = candidate.form is not Form.INNER_LOOP
        self._owners: dict[Value, Value] = {}
        """For an attribute, an item or the content of an object, that object."""
        self._settings_of_stage: set[Value] = set()
        self._dropped: ast.expr | None = None
        self._constants: dict[int, Any] = {}
        self._lasting: Collection[int] = first._constants if first else ()
        self._loop: ast.AST = candidate.region

    def round(self, loop: Loop) -> Graph:
        self.has_region = loop is self._candidate.region
        if not (self._is_inside and isinstance(loop, ast.For)):
            return super().round(loop)
        self._loop = loop
        names = (node for node in ast.walk(loop.iter) if isinstance(node, ast.expr))
        sources = Value(data=[Value(known=value_of(node, self._call.namespace)) for node in names])
        graph = super().round(loop)
        self.header = {variable.key: sources for variable in graph.header}
        return graph

    def outlives_step(self, value: Value) -> bool:
        """Return whether a value is the same object in each step, unlike a list that each step builds again."""
        return value.known is not UNKNOWN and id(value.known) in self._lasting

    def object_of(self, value: Value) -> Any:
        """Return the object that a value stands for at present, or `UNKNOWN`."""
        if value.known is not UNKNOWN:
            return value.known
        return self.objects.get(value, value.present if isinstance(value, Start) else UNKNOWN)

    def _event(self, node: Any, *inputs: Value) -> Event:
        return Event(
            value=inputs[0] if len(inputs) == 1 else Value(data=inputs),
            node=node,
            file=self._call.code.co_filename,
            path=self._path,
            is_inside=self._is_inside,
            order=self._expressions,
        )

    # Statements

    def _statement(self, node: ast.stmt) -> bool:
        match node:
            case ast.For() if node is self._candidate.region and not self._is_inside:
                self._inner_loop(node)
                return True
            case ast.Expr(value):
                self._dropped = value
                self._value(value)
                self._go_to_step(node)
                return True
            case ast.With(items):
                for item in items:
                    context = self._value(item.context_expr)
                    if not self._only_defers_sync(context):
                        self.contexts.append(self._event(node, context))
                    if item.optional_vars:
                        self._assign(item.optional_vars, Value(data=[context]), node)
            case ast.FunctionDef(name) if self._call.running is None:
                self._assign(ast.Name(name), self._named_in(node), node)
            case ast.Delete(targets):
                for target in targets:
                    if isinstance(target, ast.Subscript):
                        self._fill(self._value(target.value, whole=False), (), node)
            case ast.Break() if (running := self._call.running) and running.scope.loops_at(node.lineno)[
                -1
            ] is self._loop:
                self.breaks.append(self._event(node))
        return super()._statement(node)

    def _inner_loop(self, loop: ast.For) -> None:
        """Trace one micro-batch, which stands for all."""
        self.has_region = self._is_inside = True
        if self._first is not None:
            self._begin_anywhere(loop)
        self._micro_batch(loop)
        self._is_inside = False

    def _begin_anywhere(self, loop: ast.For) -> None:
        """Forget the values of all variables that a micro-batch changes. A trial finds these."""
        before = dict(self._variables)
        self.prepared = set(reachable(before.values(), Value.inputs))
        lists = (
            self.losses,
            self.steps,
            self.stores,
            self.effects,
            self.queries,
            self.contexts,
            self.breaks,
            self.unread,
        )
        lengths = list(map(len, lists))
        self._micro_batch(loop)
        changed = [key for key, value in self._variables.items() if value is not before.get(key)]
        for events, length in zip(lists, lengths, strict=True):
            del events[length:]
        self.restarted.update(key for key in changed if key in before or _owner_in(key) in self.prepared)
        self._variables = before | {key: self._start(key, self._changed.get(key, UNKNOWN)) for key in changed}

    def _micro_batch(self, loop: ast.For) -> None:
        self._assign(loop.target, self._header_item(loop.iter), loop)
        self._body_of_loop(loop)

    def _header_item(self, node: ast.expr) -> Value:
        """Return the item that an inner loop takes. Unless an iterator yields it, the item depends on the position."""
        match (called_name(node), node.args) if isinstance(node, ast.Call) else None:
            case "tqdm" | "islice", [inner, *_]:
                return self._header_item(inner)
            case "enumerate", [inner, *_]:
                items = [self._position(node), self._header_item(inner)]
                return Value(data=items, items=items)
            case "zip", list(columns):
                items = list(map(self._header_item, columns))
                return Value(data=items, items=items)
        source = self._value(node, whole=False)
        return self._next(source, node) if issubclass(type(source.known), Iterator) else self._position(node)

    def _position(self, node: ast.expr) -> Value:
        self.restarted.add(node)
        return self._store(node, 0, self._start(node, 0), node)

    def _next(self, source: Value, node: ast.expr) -> Value:
        """Trace how an iterator yields its next item."""
        method = value_of("source.__next__", {"source": source.known})
        if is_own(unwrapped(method)[0]) and (item := self._traced(method, [], {}, node)) is not None:
            return item
        # A suspended generator cannot be traced, so it must not share a variable with the loop.
        frame = source.known.gi_frame if type(source.known) is GeneratorType else None
        if frame is not None and self._named_by(frame.f_code, frame.f_globals, local_variables(frame).values()):
            self.unread.append(self._event(node))
        return Value(data=[source, self._fill(source, (), node)])

    def _items(self, iterable: Value) -> Sequence[Value]:
        items = super()._items(iterable)
        is_complete = items and len(items) == len(iterable.items or iterable.known)
        return items if is_complete else [*items, Value(data=self._held(iterable))]

    def _branch(self, node: ast.If, condition: Value) -> bool:
        if condition in self.assumed:
            self.skipped.update(walk(node.orelse if condition.known else node.body))
            return self._block(node.body if condition.known else node.orelse)
        # What both branches begin with does not depend on the test, as with a backward pass with and without `no_sync`.
        body, orelse = _without_no_sync(node.body), _without_no_sync(node.orelse)
        while body and orelse and ast.dump(body[0]) == ast.dump(orelse[0]):
            if not self._statement(body[0]):
                return False
            for traced, twin in zip(ast.walk(body.pop(0)), ast.walk(orelse.pop(0)), strict=True):
                self.values[twin] = self.values[traced]
        return super()._branch(ast.copy_location(ast.If(node.test, body, orelse), node), condition)

    def _go_to_step(self, node: ast.stmt) -> None:
        running = self._call.running
        if not self.has_region:
            super()._go_to_step(node)
        elif running is not None and node is running.statement and not self.steps:
            self.steps.append(self._event(node))

    def _only_defers_sync(self, context: Value) -> bool:
        for value in reachable([context], lambda value: value.data):
            function, node = unwrapped(value.known)[0], self.origins.get(value, ("", None))[1]
            if _NO_SYNC.intersection(function.__code__.co_names if is_own(function) else [getattr(node, "attr", "")]):
                return True
        return False

    # Variables

    def _read(self, node: ast.expr) -> Value:
        if getattr(node, "attr", "") == "sync_gradients":  # Accelerate sets it for each micro-batch
            return Value(selectors=[self._start(self._candidate.mark, UNKNOWN)])
        value = super()._read(node)
        if _is_setting(value.known) and getattr(node, "id", getattr(node, "attr", "")) in self._staged:
            self._settings_of_stage.add(value)
        if isinstance(node, ast.Attribute | ast.Subscript):
            owner = self.values[node.value][-1]
            if owner.known is UNKNOWN or (isinstance(node, ast.Subscript) and value.known is UNKNOWN):
                item, value = value, Value(data=[value, *self._held(owner)])
                if type(present := self.object_of(item)) is int:
                    self.objects[value] = present
            elif self._changes(key := key_in(owner, CONTENT)) and not is_module(owner.known):
                is_data = isinstance(node, ast.Subscript) or _is_setting(value.known)
                value = Value(data=[value, self._current(key)]) if is_data else value
            if value.known is UNKNOWN and not isinstance(value, Start | Assignment):
                self._owners[value] = owner
        return value

    def _assign(self, target: ast.expr, value: Value, node: ast.stmt | ast.expr) -> None:
        if isinstance(target, ast.Starred):
            target = target.value
        if isinstance(target, ast.Attribute | ast.Subscript):
            if getattr(target, "attr", "") in _NO_SYNC:
                return
            key, present, (owner, *index) = self._place(target)
            is_apart = is_module(owner.known) or (type(owner.known) is dict and type(present) is int)
            self.effects.append(self._event(node, value, *index, *[owner] * (not is_apart)))
            if owner.known is UNKNOWN or key == key_in(owner, CONTENT):
                self._fill(owner, [value, *index], node)
                return
        elif isinstance(node, ast.AugAssign):  # which changes a tensor in place
            self.effects.append(self._event(node, value))
        super()._assign(target, value, node)

    def _store(
        self, key: Hashable, present: Any, value: Value, node: ast.stmt | ast.expr, name: str = ""
    ) -> Assignment:
        stored = super()._store(key, present, value, node, name)
        self.objects[stored] = present
        self.stores.append(self._event(node, stored))
        return stored

    def _fill(self, owner: Value, added: Sequence[Value], node: ast.stmt | ast.expr) -> Value:
        """Note that an object changes, and with it each variable and container through which it was reached."""
        filled = []
        for holder in reachable([owner], self._aliases):
            if _is_setting(holder.known):  # such as None, in a branch that never runs
                continue
            key, present = key_in(holder, CONTENT), self.object_of(holder)
            earlier = self._variables.get(key) or (holder if holder.known is UNKNOWN else self._start(key, present))
            filled.append(self._store(key, present, Value(data=[earlier, *added]), node))
            self._owners[filled[-1]] = holder
        return filled[0] if filled else owner

    def _aliases(self, value: Value) -> Sequence[Value]:
        if value.known is not UNKNOWN:
            return ()
        if value in self._owners:
            return [self._owners[value]]
        return value.data if isinstance(value, Assignment) or value.condition else ()

    def _with_content(self, owner: Value) -> Value:
        if is_tensor(owner.known) and self._changes(key := key_in(owner, CONTENT)):
            return Value(known=owner.known, data=[owner, self._current(key)])
        if (content := super()._with_content(owner)) is not owner:
            self._owners[content] = owner
        return content

    def _current(self, key: Hashable) -> Value:
        return self._variables.get(key) or self._earlier(key)

    def _keys(self) -> Iterator[tuple[Any, Any]]:
        keys = {**self._variables, **(self._first._changed if self._first else {})}
        return (key for key in keys if isinstance(key, tuple))

    def _held(self, value: Value) -> list[Value]:
        """Return a value, and all that the loop changes and that unread code may find through that value."""
        thing = value.known
        if thing is UNKNOWN:
            keys = (key_in(holder, CONTENT) for holder in reachable([value], self._aliases))
            return [value, *(self._current(key) for key in keys if self._changes(key))]
        if _is_setting(thing) or is_tool(thing) or issubclass(type(thing), ModuleType):
            return [value]
        parts = list(_layers(thing)) if is_module(thing) else [thing]
        owners = set(map(id, parts))
        found = [value, *(self._current(key) for key in self._keys() if key[0] in owners)]
        function, bound, _ = unwrapped(thing)
        kinds = {type(part) for part in parts}
        methods = (inspect.getattr_static(kind, name, None) for kind in kinds for name in ("forward", "__getitem__"))
        for own in filter(is_own, [function, *(unwrapped(method)[0] for method in methods)]):
            found += self._named_by(own.__code__, outer_variables(own), bound)
        return found

    def _named_by(self, code: CodeType, outer: Any, given: Iterable[Any]) -> list[Value]:
        """Return the variables that the loop changes and that some code names, itself or in the functions it names."""
        keys, owners, names = set[Hashable](), set(map(id, given)), {CONTENT}
        codes = {code: outer}
        for reader in (queue := [code]):
            variables, parts = _names_in(reader)
            keys.update(outer_key(reader, name) for name in variables)
            names.update(parts)
            for thing in (codes[reader].get(name) for name in variables):
                owners.add(id(thing))
                if is_own(thing) and thing.__code__ not in codes:
                    codes[thing.__code__] = outer_variables(thing)
                    queue.append(thing.__code__)
        return [self._current(key) for key in self._keys() if key in keys or (key[0] in owners and key[1] in names)]

    def _named_in(self, node: ast.Lambda | ast.FunctionDef) -> Value:
        """Return a function that the round defines, as a value that depends on each variable in it."""
        own = {part.arg for part in ast.walk(node) if isinstance(part, ast.arg)}
        names = (part for part in ast.walk(node) if isinstance(part, ast.Name) and part.id not in own)
        attributes = {part.value: part for part in ast.walk(node) if isinstance(part, ast.Attribute)}
        reads = (self._narrowed(name, attributes.get(name)) for name in names)
        return Value(data=[held for read in reads for held in self._held(read)])

    def _narrowed(self, name: ast.Name, attribute: ast.Attribute | None) -> Value:
        """Return a variable, or only its attribute if that is data, as `self.dtype` is. A method may read the rest."""
        owner = self._value(name)
        if attribute is None:
            return owner
        present = value_of(f"owner.{attribute.attr}", {"owner": owner.known})
        return owner if present is UNKNOWN or callable(present) else self._value(attribute)

    def _place(self, node: ast.expr) -> tuple[Hashable, Any, list[Value]]:
        key, present, parts = super()._place(node)
        if isinstance(node, ast.Attribute) and issubclass(type(parts[0].known), ModuleType):
            key = attributes_of(parts[0].known).get("__file__"), node.attr  # as the module's own functions know it
        self.indices.update(parts[1:])
        return key, present, parts

    # Expressions

    def _value(self, node: ast.expr, *, whole: bool = True) -> Value:
        match node:
            case ast.Lambda():
                value = self._named_in(node)
            case ast.ListComp() | ast.SetComp() | ast.DictComp() | ast.GeneratorExp():
                value = self._comprehension(node)
            case _:
                value = super()._value(node, whole=whole)
        if isinstance(value, Start | Assignment) and value.known is UNKNOWN:
            # Each read gets a value of its own, as the rewritten code adjusts only some reads of an index.
            variable, value = value, Value(term=value.term, data=[value], items=value.items, logic="and")
            self._owners[value], self.objects[value] = variable, self.object_of(variable)
        self.origins.setdefault(value, (self._call.code.co_filename, node))
        self.values[node].append(value)
        self._constants[id(value.known)] = value.known
        return value

    def _comprehension(self, node: Any) -> Value:
        before, keys, parts = dict(self._variables), [], list[Value]()
        for clause in node.generators:
            parts.append(item := Value(data=self._held(self._value(clause.iter))))
            keys += (own := [self._call.key(name) for name in assigned([clause.target])])
            self._variables.update(dict.fromkeys(own, item))
            parts += map(self._value, clause.ifs)
        parts += map(self._value, [node.key, node.value] if isinstance(node, ast.DictComp) else [node.elt])
        kept = {key: value for key, value in self._variables.items() if key not in keys}
        self._variables = kept | {key: before[key] for key in keys if key in before}
        return Value(data=parts)

    def _test(self, node: ast.expr) -> Value:
        value = super()._test(node)
        if not self._dormant or not hasattr(node, "lineno"):  # the trace makes some tests up
            return value
        for holds in (True, False):
            if (key := branch_key(self._call.code.co_filename, node, holds=holds)) in self._dormant:
                self.assumed[constant := self._new(not holds)] = key, value
                return constant
        return value

    def _truth(self, value: Value) -> bool | None:
        if value in self.assumed:
            return bool(value.known)
        truth = super()._truth(value)
        return truth if truth is None or self._settings_of_stage.isdisjoint(reachable([value], Value.inputs)) else None

    # Calls

    def _result(self, node: ast.Call) -> Value:
        is_dropped, name = node is self._dropped, called_name(node)
        called = self._value(node.func, whole=False)
        is_method = isinstance(node.func, ast.Attribute) and not is_module(called.known)
        owner = self.values[node.func.value][-1] if is_method else called  # type: ignore[attr-defined]
        given = [self._value(argument) for argument in node.args]
        named = {keyword.arg or f"**{at}": self._value(keyword.value) for at, keyword in enumerate(node.keywords)}
        arguments = [*given, *named.values()]
        if name == "step" and (optimizers := [part for part in (owner, *given) if is_optimizer(part.known)]):
            return self._optimizer_step(optimizers[0], arguments, node)
        if name in _NO_SYNC or (name == "accumulate" and is_tool(owner.known)):  # neither runs the model
            return Value(data=[called])
        if called.known is next and given:
            return self._next(given[0], node)
        if (result := self._followed(called, given, named, node)) is not None:
            return result
        if called.known is enumerate or called.known is zip:
            return self._by_builtin(node, called, owner, given) or Value()
        # A method of torch, such as `parameters`, does not see the attributes that the script's model has added.
        seen = arguments if is_method and is_module(owner.known) and name != "forward" else [owner, *arguments]
        inputs = [called, owner, *(held for part in seen for held in self._held(part))]
        result = self._by_library(called, owner, given, named)
        if result.known is UNKNOWN or any(part.known is UNKNOWN for part in inputs):
            result = Value(term=result.term, data=inputs, is_opaque=result.is_opaque)
        if name == "backward":
            self.losses.append(self._event(node, result))
        elif name in ("train", "eval") and all(argument.known is not UNKNOWN for argument in arguments):
            return result  # a script switches to evaluation and back at any time
        elif name not in _READING and (is_dropped or not is_module(called.known)):
            is_function = not is_method or issubclass(type(owner.known), ModuleType)
            changed = given[0] if is_function and given else owner
            is_in_place = name.endswith("_") or name in ("pop", "popleft", "popitem", "setattr")
            (self.effects if is_dropped or is_in_place else self.queries).append(self._event(node, result))
            thing = self.object_of(changed)
            if is_function:
                changes = is_in_place or (is_dropped and issubclass(type(thing), MutableSequence))
            else:  # the method of an object that each step creates is not known, and so was not read
                changes = is_in_place or is_dropped or is_own(inspect.getattr_static(type(thing), name, None))
            if changes and not is_tool(thing) and name != "zero_grad":
                return Value(data=[result, self._fill(changed, arguments, node)])
        return result

    def _optimizer_step(self, optimizer: Value, arguments: list[Value], node: ast.Call) -> Value:
        self.optimizers.append(optimizer.known)
        for hook in attributes_of(optimizer.known).get("_optimizer_step_pre_hooks", {}).values():
            if is_own(function := unwrapped(hook)[0]) and not function.__module__.startswith("adpsgd_node."):
                self._traced(hook, [optimizer, Value(), Value()], {}, node)
        others = [part for part in arguments if self._traced(part.known, [], {}, node) is None]  # but for a closure
        self.steps.append(self._event(node, Value(), *others))
        return Value()

    def _followed(self, called: Value, given: list[Value], named: dict[str, Value], node: ast.Call) -> Value | None:
        """Trace a call through its source; return None if that is a library's or a generator's."""
        target = called.known
        while is_module(target) and (inner := _WRAPPERS.get(type(target).__name__)):
            target = value_of(f"wrapper.{inner}", {"wrapper": target})
        if is_module(target):
            self._in_module = False  # unlike `flow`, read the inner layers too
            signed = value_of("module.forward", {"module": target})
        elif self._is_running(signed := value_of("thing.__call__", {"thing": target})):
            target = signed  # a library's object that makes both the backward pass and the step
        else:
            signed = target
        function, bound, bound_by_name = unwrapped(signed)
        if type(function) is not FunctionType or function.__code__.co_flags & inspect.CO_GENERATOR:
            return None
        code = function.__code__
        stars = [at for at, argument in enumerate(node.args) if isinstance(argument, ast.Starred)]
        if stars or any(name.startswith("**") for name in named):  # any parameter may get any of the unpacked values
            count = min(stars, default=len(given))
            unpacked = [*given[count:], *(value for name, value in named.items() if name.startswith("**"))]
            rest = Value(data=[held for value in unpacked for held in self._held(value)])
            free = code.co_varnames[len(bound) + count : code.co_argcount + code.co_kwonlyargcount]
            named = {
                name: value for name, value in named.items() if code.co_flags & inspect.CO_VARKEYWORDS or name in free
            }
            if stars and code.co_flags & inspect.CO_VARARGS:
                given = [*given[:count], *[rest] * max(1, code.co_argcount + 1 - len(bound) - count)]
            else:
                given, named = given[:count], {name: rest for name in free if name not in bound_by_name} | named
        result = self._traced(target, given, named, node)
        if result is None and is_own(function) and code is not self._call.code and not is_module(target):
            self.unread.append(self._event(node))
        return result

    def _enter(self, call: Call, body: Sequence[ast.stmt], arguments: dict[str, Any]) -> Value:
        self.has_region |= body is self._candidate.region.body
        return super()._enter(call, body, arguments)


def is_module(thing: object) -> bool:
    """Return whether something is a module of torch."""
    return is_a(thing, "Module")


def is_tensor(thing: object) -> bool:
    return is_a(thing, "Tensor")


def is_a(thing: object, name: str) -> bool:
    """Return whether something is of a class of torch, which this package does not import."""
    return any(kind.__name__ == name and kind.__module__.startswith("torch") for kind in type(thing).__mro__)


def has_parameters(thing: object) -> bool:
    """Return whether something is a module with parameters, unlike a metric."""
    return is_module(thing) and any(attributes_of(layer).get("_parameters") for layer in _layers(thing))


def _layers(module: Any) -> Iterator[Any]:
    base = next(kind for kind in type(module).__mro__[::-1] if "named_modules" in vars(kind))
    return (layer for _, layer in vars(base)["named_modules"](module))


def _is_setting(thing: object) -> bool:
    return thing is None or issubclass(type(thing), numbers.Number | str)


def is_tool(thing: object) -> bool:
    """Return whether something is one of the `_TOOLS`."""
    return any(kind.__name__ in _TOOLS for kind in type(thing).__mro__)


def _owner_in(key: Hashable) -> object:
    return key[0] if isinstance(key, tuple) else None


@functools.cache
def _names_in(code: CodeType) -> tuple[set[str], set[str]]:
    """Return the outer variables that some code uses, and all its other names and constants."""
    variables = {step.argval for step in dis.get_instructions(code) if step.opname.endswith("_GLOBAL")}
    parts = {*code.co_names, *(constant for constant in code.co_consts if type(constant) in (str, int))}
    for inner in code.co_consts:
        if type(inner) is CodeType:
            variables, parts = variables | _names_in(inner)[0] - {*code.co_cellvars}, parts | _names_in(inner)[1]
    return variables | {*code.co_freevars}, parts


def _without_no_sync(block: Sequence[ast.stmt]) -> list[ast.stmt]:
    """Return a block with the body of each `with model.no_sync():` in place of that statement."""
    plain: list[ast.stmt] = []
    for node in block:
        match node:
            case ast.With([ast.withitem(ast.Call() as call)], body) if called_name(call) in _NO_SYNC:
                plain += body
            case _:
                plain.append(node)
    return plain
