"""Hold the list of what a divided step may do. A step that does anything else stays whole.

1. **Batches** come from a source that outlives the step, or are drawn at random.
2. **The loss** is computed from the batch, from constants, and from numbers and tensors that are set once in a step.
3. **The gradient** is changed only after the last micro-batch, by what the loss may use and by sums over the step.
4. **Weights, their moving averages and the optimizer's settings** advance with steps, and not with micro-batches.
5. **The position** of a micro-batch in its step is only tested or printed, by the loop itself.

`docs/reference/divided-steps.md` has the same list. The rules follow each value back through the trace of `step_flow`,
across functions and modules, until they come to a variable that an earlier micro-batch or step has left behind.

A *dormant* branch is one that has not run so far. The trace may leave it out; the caller must then notice when it runs.
"""

from __future__ import annotations

import ast
import functools
import numbers
import random
from collections import defaultdict
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

from adpsgd_node.source.accumulation import Candidate, Form, ModuleSource, candidates_in, is_modulo
from adpsgd_node.source.flow import CONTENT
from adpsgd_node.source.frames import running_frames
from adpsgd_node.source.graph import Assignment, Start, Value, reachable
from adpsgd_node.source.micro_batch_uses import Uses
from adpsgd_node.source.step_flow import (
    Event,
    StepTrace,
    has_parameters,
    is_a,
    is_module,
    is_tensor,
    is_tool,
    trace_step,
)
from adpsgd_node.source.syntax import called_name, incremented, key_of, tree_of, walk
from adpsgd_node.source.values import UNKNOWN, attributes_of, is_optimizer, optimizer_in, value_of

_WEIGHTS = frozenset({"parameters", "named_parameters", "state_dict", "modules", "named_modules", "children"})
"""The methods by which a module of torch hands out its weights or layers."""
_SUMMARIES = frozenset({"item", "tolist", "norm", "sum", "mean", "numel", "len", "float", "clip_grad_norm_"})
"""Functions whose result only describes a tensor."""
_TAKING = frozenset({"next", "pop", "popleft"})
_PREPARED = "takes from something that the step has prepared"


@dataclass(frozen=True, slots=True)
class Obstacle:
    """A statement that is not on the list."""

    file: str
    line: int
    reason: str
    """What the statement does, as the rest of a sentence."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Verdict:
    """Whether and how the steps of one loop may be divided."""

    obstacle: Obstacle | None = None
    sums: dict[int, bool] = field(default_factory=dict)
    """For each of `Uses.amounts` that gets the gradient's weight, whether it does so even if it is a whole number."""
    scales_by_sum: bool = False
    """Whether a sum goes into the gradient. The weight must then be a whole number, so that no count is rounded."""
    left_out: frozenset[str] = frozenset()
    """The dormant branches that were not read."""


def judge(file: str, key: str, number: int, counters: Collection[str], dormant: Collection[str] = ()) -> Verdict | None:
    """Check a loop against the list, during an optimizer step. Return None if no running loop leads to it.

    key: that of the candidate's region.
    number: the micro-batches of a whole step.
    counters: the keys of the statements whose variables follow the run.
    dormant: the keys of the branches that may be left out.
    """
    if (found := _candidate_at(file, key)) is None:
        return None
    candidate, uses = found
    try:
        while (trace := trace_step(running_frames()[::-1], candidate, dormant)) is not None:
            rules = _Rules(trace, candidate, uses, file, number, counters)
            if not (needed := rules.branches_to_read()):
                return rules.verdict()
            dormant = {*dormant} - needed
        return None
    except Exception as error:  # as for deep nesting, or from a foreign object. Whole steps are always right
        return Verdict(obstacle=Obstacle(file, candidate.region.lineno, f"cannot be read by --auto ({error!r:.100})"))


@functools.cache
def _candidate_at(file: str, key: str) -> tuple[Candidate, Uses] | None:
    """Find a candidate again in the tree that is traced, as the rewriters have changed their own tree."""
    if (tree := tree_of(file)) is not None:
        for candidate in candidates_in(source := ModuleSource(tree)):
            if key_of(file, candidate.region) == key:
                return candidate, Uses(source, candidate)
    return None


class _Rules:
    """Applies the list to one trace."""

    def __init__(
        self, trace: StepTrace, candidate: Candidate, uses: Uses, file: str, number: int, counters: Collection[str]
    ) -> None:
        self._trace, self._candidate, self._uses = trace, candidate, uses
        self._file, self._number, self._counters = file, number, counters
        self._changes = defaultdict[Hashable, list[Event]](list)
        """The statements that assign each variable, or change the object that it has when the round begins."""
        for store in trace.stores:
            self._changes[key := _stored(store).key].append(store)
            if isinstance(key, tuple) and isinstance(key[0], Start):
                self._changes[key[0].key].append(store)
        operands = [value for use in uses.indices for value in trace.values[use.operand]]
        self._indices = {start.key for start in _starts(operands)} | {candidate.mark}
        """The variables from which the script derives its steps."""
        self._to_step = {test for step in trace.steps for test in step.path.tests()}
        paths = (step.path for step in trace.steps)
        self._gates = set(reachable(paths, lambda path: path.data if path.logic == "and" else ()))
        """The single tests on the way to the optimizer, and the conditions that hold in each of its steps."""
        self._of_loss = set(reachable((loss.value for loss in trace.losses), Value.inputs))
        self._last_loss = max((loss.order for loss in trace.losses), default=0)
        self._building = [store for store in trace.stores if _builds_on_itself(store)]
        self._advancing = set(walk(store.node for store in self._building if not isinstance(store.node, ast.For)))
        """The expressions that advance a count. A message names the statement that uses the count instead."""
        groups = (group for optimizer in trace.optimizers for group in optimizer.param_groups)
        self._addresses = {_address(parameter) for group in groups for parameter in group["params"]} - {0}
        self._scaling: set[ast.expr] = set()
        """The amounts of the sums that go into the gradient."""
        self._implied: dict[tuple[Value, bool, object], bool] = {}

    def verdict(self) -> Verdict:
        for rule in (self._all_is_read, self._batches, self._weights, self._loss, self._gradient, self._position):
            for obstacle in rule():
                return Verdict(obstacle=obstacle)
        weighted = dict(self._uses.weighted_sums(self._is_of_batch)) | dict.fromkeys(self._scaling, True)
        sums = {at: weighted[amount] for at, amount in enumerate(self._uses.amounts) if amount in weighted}
        left_out = frozenset(key for key, _ in self._trace.assumed.values())
        return Verdict(sums=sums, scales_by_sum=bool(self._scaling), left_out=left_out)

    def branches_to_read(self) -> set[str]:
        """Return the branches that the trace has left out, although it proves nothing that they have not run.

        A test for a period is sure to come true. And a test of the position in a step might hold on one machine, but
        never in a divided step.
        """
        return {key for key, test in self._trace.assumed.values() if self._has_period(test) or self._has_position(test)}

    def _has_period(self, test: Value) -> bool:
        computed = reachable([test], lambda value: () if value.is_opaque else value.inputs())
        return any(is_modulo(self._node(value)) and _starts([value]) for value in computed)

    def _has_position(self, test: Value) -> bool:
        return any(
            start.key is self._candidate.mark or (self._restarts(start) and self._changes_in_step(start))
            for start in _starts([test])
        )

    # The list

    def _all_is_read(self) -> Iterator[Obstacle]:
        if not self._trace.losses:
            yield self._at_loop("makes its backward passes in code that --auto cannot follow")
        for call in self._trace.unread:
            if self._is_frequent(call) or self._precedes_step(call):
                yield _obstacle(call, "runs code that --auto cannot follow")

    def _batches(self) -> Iterator[Obstacle]:
        """Check that no batch is left unused. `_sources` checks the iterators and lists that yield batches."""
        for leaving in self._trace.breaks:
            if self._is_at_step(leaving) and self._to_step.issuperset(leaving.path.tests()):
                yield _obstacle(leaving, "leaves the rest of the loop's batches unused after each step")
        for value, (file, node) in self._trace.origins.items():
            if isinstance(node, ast.Subscript) and value in self._of_loss and self._is_piece_of_step(node):
                yield Obstacle(file, node.lineno, _PREPARED)
        sources = (source.known for header in self._trace.header.values() for source in header.data)
        if any(type(source) in (list, tuple, range) and len(source) == self._number for source in sources):
            yield self._at_loop("goes through the batches of a single step")

    def _loss(self) -> Iterator[Obstacle]:
        contexts = [
            event for event in self._trace.contexts if event.order < self._last_loss and self._is_frequent(event)
        ]
        for event in (*self._trace.losses, *contexts):
            if not event.is_inside:
                yield _obstacle(event, "is a backward pass outside the micro-batches")
            yield from self._sources(event, [event.value, event.path], "loss")

    def _gradient(self) -> Iterator[Obstacle]:
        queries = (call for call in self._trace.queries if not self._is_frequent(call))
        effects = [
            event
            for event in (*self._trace.effects, *queries)
            if self._precedes_step(event) and self._has_weights(event)
        ]
        for event in (*effects, *self._trace.steps):
            yield from self._sources(event, [event.value, event.path], "gradient")
        for store in filter(self._is_setting, self._trace.stores):
            for start in _starts([store.value]):
                if self._restarts(start) and self._changes_in_step(start):
                    yield _obstacle(store, "computes a setting of the optimizer from a count of the step")

    def _weights(self) -> Iterator[Obstacle]:
        for event in filter(self._is_frequent, self._trace.effects):
            # Accelerate's optimizer ignores this call except after a step.
            is_ignored = self._candidate.form is Form.ACCELERATE and _name_of(event.node) == "zero_grad"
            if not is_ignored and self._has_weights(event):
                yield _obstacle(event, "may change weights, gradients or a moving average with each micro-batch")
        settings = (store.value for store in self._trace.stores if self._is_setting(store))
        of_settings = {start.key for start in _starts(settings) if type(start.present) is not int}
        for store in filter(self._is_frequent, self._building):
            if _stored(store).key in of_settings and store.node is not self._candidate.region:
                yield _obstacle(store, "changes a setting with each micro-batch")
            if isinstance(store.node, ast.Assign) and self._has_weights(store):
                yield _obstacle(store, "advances a moving average of the weights with each micro-batch")

    def _position(self) -> Iterator[Obstacle]:
        for node in self._uses.other_uses_of_position():
            if node not in self._trace.skipped:
                yield Obstacle(self._file, node.lineno, "depends on the position of a micro-batch in its step")
        # A faster node, or one with extra samples, makes more steps in an epoch than the script's table has entries.
        keys = set(reachable(self._trace.indices, lambda value: () if is_modulo(self._node(value)) else value.inputs()))
        for use in self._uses.indices:
            values = () if use.modulo or use.wanted else keys.intersection(self._trace.values[use.operand])
            if not all(self._follows_run(start) or self._restarts(start) for start in _starts(values)):
                yield Obstacle(self._file, use.operand.lineno, "looks something up by the index of its micro-batches")
        adjusted = {use.modulo for use in self._uses.indices}
        for value, (file, node) in self._trace.origins.items():
            is_other = value.term and is_modulo(node) and node not in adjusted and self._modulus(node) == self._number
            if is_other and any(map(self._changes_in_step, _starts([value]))):
                yield Obstacle(file, node.lineno, "counts the micro-batches of a step in a second place")

    # What the loss and the gradient are computed from

    def _sources(self, use: Event, values: Iterable[Value], goal: str) -> Iterator[Obstacle]:
        """Follow values back to all their sources, and yield those that the "loss" or the "gradient" must not have."""
        trace, is_gradient = self._trace, goal == "gradient"
        # Each value comes with whether it only picks data, as an index does, and with the nearest place that reads
        # it, if possible in the loop's own file.
        queue, seen = [(value, False, (use.file, use.node)) for value in values], set[tuple[Value, bool]]()
        for value, picks, reader in queue:
            if (value, picks) in seen or (is_gradient and self._is_whole_again(value)):
                continue
            seen.add((value, picks))
            node, inputs = self._node(value), value.inputs()
            if isinstance(value, Start):
                changes = self._changes[value.key]
                if reason := self._why_not_carried(value, picks=picks, is_gradient=is_gradient):
                    yield Obstacle(reader[0], reader[1].lineno, f"makes the {goal} depend on {reason}")
                inputs = [store.value for store in changes if value.key not in trace.header]
                inputs += [store.path for store in changes if not (is_gradient or self._is_at_step(store))]
            elif hasattr(node, "lineno") and node not in self._advancing and not isinstance(value, Assignment):
                reader = max(trace.origins[value], reader, key=lambda place: place[0] == self._file)
            for source in inputs:
                is_taken = source in trace.prepared and value not in trace.prepared and not isinstance(value, Start)
                if is_taken and not is_gradient and not self._is_shared(source):
                    yield Obstacle(reader[0], reader[1].lineno, _PREPARED)
                # A reader also tests its offset, to load the next shard.
                is_index = source in trace.indices or (
                    source is value.condition and any(map(self._is_data, value.data))
                )
                queue.append((source, picks or is_index or self._is_data(value), reader))

    def _is_data(self, value: Value) -> bool:
        """Return whether a value is a variable with an iterator or an array, from before the micro-batch."""
        if not isinstance(value, Start):
            return False
        return issubclass(type(value.present), Iterator) or value_of("data.ndim > 0", {"data": value.present}) is True

    def _why_not_carried(self, start: Start, *, picks: bool, is_gradient: bool) -> str:
        """Return what a variable from before the micro-batch is, unless the list allows it."""
        changes = self._changes[start.key]
        each = [store for store in changes if not self._is_at_step(store)]
        is_counter = each and self._follows_run(start) and type(start.present) is int
        if start.key is self._candidate.mark or (each and start.key in self._indices) or is_counter:
            return "the position of a micro-batch"
        if start.key in self._trace.header:
            is_range = any(type(source.known) is range for source in self._trace.header[start.key].data)
            return "the position of a micro-batch" if is_range and type(start.present) is int else ""
        if not each:
            return "" if is_gradient or self._is_shared(start) else "something that each step prepares"
        if is_gradient and (amounts := self._amounts_of_sum(each)):
            self._scaling.update(amounts)
            return ""
        if self._restarts(start):
            return "a count that --auto cannot weight" if is_gradient else "the position of a micro-batch"
        # What is left outlives the step: a batch that is fetched ahead, an iterator, or an offset into the data.
        building = [store for store in each if _builds_on_itself(store) and _name_of(store.node) not in _TAKING]
        is_source = issubclass(type(start.present), Iterator) or (picks and type(start.present) is int)
        is_fixed = is_gradient and (is_module(start.present) or optimizer_in(start.present) is not None)
        return "" if is_source or is_fixed or not building else "a value that advances with each micro-batch"

    def _follows_run(self, start: Start) -> bool:
        return any(key_of(store.file, store.node) in self._counters for store in self._changes[start.key])

    def _restarts(self, start: Start) -> bool:
        return start.key in self._trace.restarted or any(map(self._is_at_step, self._changes[start.key]))

    def _amounts_of_sum(self, changes: Sequence[Event]) -> list[ast.expr]:
        """Return what the micro-batches add to a sum over the step; nothing unless all of it can get the weight."""
        added = [incremented(store.node) for store in changes if self._is_frequent(store) or _builds_on_itself(store)]
        amounts = [pair[1] for pair in added if pair and self._uses.is_sum_over_step(*pair)]
        return amounts if len(amounts) == len(added) else []

    def _is_whole_again(self, value: Value) -> bool:
        """Return whether the rewritten loop gives an expression the value that it has at the end of a whole step."""
        node = self._node(value)
        if node in self._uses.plain_sums_of_lists:
            self._scaling.add(node)
            return True
        is_period = is_modulo(getattr(node, "left", node)) and self._is_periodic(value, holds=True)
        is_gate = value in self._gates or (value.logic != "and" and self._implies(value, self._is_gate))
        is_test = is_period or (is_gate and all(map(self._counts_steps, _starts([value]))))
        return is_test or node in self._uses.counts_at_step

    def _is_piece_of_step(self, node: ast.Subscript) -> bool:
        """Return whether each micro-batch takes another piece of a tensor that is set once in a step."""
        variables = [source for read in self._trace.values[node.value] if read.logic for source in read.data]
        changes = [store for source in variables for store in self._changes[getattr(source, "key", None)]]
        if not changes or not all(map(self._is_at_step, changes)):
            return False
        return any(self._changes_in_step(start) for start in _starts(self._trace.values[node.slice]))

    def _changes_in_step(self, start: Start) -> bool:
        return any(map(self._is_frequent, self._changes[start.key]))

    def _is_shared(self, value: Value) -> bool:
        """Return whether the micro-batches can only read what the step has set, and cannot use it up."""
        thing = self._trace.object_of(value)
        if self._trace.outlives_step(value) or (thing is UNKNOWN and value.term and not value.items):
            return True
        if thing is UNKNOWN:
            return bool(value.condition or value.logic) and all(map(self._is_shared, value.data))
        parts = thing if type(thing) is tuple else thing.values() if type(thing) is dict else [thing]
        return all(
            part is None
            or issubclass(type(part), numbers.Number | str | random.Random)
            or any(is_a(part, kind) for kind in ("Tensor", "Module", "Generator"))
            or optimizer_in(part) is not None
            for part in parts
        )

    def _is_of_batch(self, amount: ast.expr) -> bool:
        """Return whether an amount comes from a micro-batch, unlike a constant, a duration or a term of the loss."""
        values = self._trace.values[amount]
        shared = self._of_loss.intersection(reachable(values, Value.inputs))
        is_measured = any(value.known is UNKNOWN or isinstance(value, Assignment) for value in shared)
        stores = (store for store in self._trace.stores if (incremented(store.node) or [None])[-1] is amount)
        carried = {value.key for value in self._of_loss if isinstance(value, Start)}
        is_in_loss = any(store.value in self._of_loss or _stored(store).key in carried for store in stores)
        return not is_in_loss and (is_measured or any(start.key in self._trace.header for start in _starts(values)))

    # What a statement touches

    def _has_weights(self, event: Event) -> bool:
        """Return whether a statement gets the weights, their gradients, or an object that holds either."""
        if _name_of(event.node) == "zero_grad":
            return True
        if event.value in self._of_loss:
            return False
        for value in reachable([event.value], lambda value: self._handed_on(value, event)):
            thing, node = value.known, self._node(value)
            if _item_of(node) == "params" or self._hands_out_weights(node) or _are_weights(thing, self._addresses):
                return True
            if isinstance(event.node, ast.Call) and value in event.value.data and _holds_weights(thing):
                return True
        return False

    def _hands_out_weights(self, node: Any) -> bool:
        """Return whether an expression is one of the `_WEIGHTS`. A scaler or scheduler has a `state_dict`, too."""
        if (name := getattr(node, "attr", "")) != "state_dict":
            return name in _WEIGHTS
        owners = map(self._trace.object_of, self._trace.values[node.value])
        return any(owner is UNKNOWN or is_module(owner) or _holds_weights(owner) for owner in owners)

    def _handed_on(self, value: Value, event: Event) -> Sequence[Value]:
        """Return the inputs of a value through which it may be, or contain, a weight."""
        node = self._node(value)
        if value is event.value:
            return value.data
        if value in self._of_loss or isinstance(node, ast.JoinedStr | ast.Compare):
            return ()
        if _item_of(node) == "param_groups":  # in an optimizer's `state_dict`, these have only settings and numbers
            return ()
        if type(self._trace.object_of(value)) is int:  # such as a counter in the dict that has the model
            return ()
        if _name_of(node) in _SUMMARIES and getattr(node.func, "attr", "") != "float":
            return ()
        if value.known is not UNKNOWN:
            return value.data if is_tensor(value.known) or isinstance(value, Assignment) else ()
        if isinstance(node, ast.Call):  # a model's output is no weight
            called = [*self._trace.values[node.func], *self._trace.values[getattr(node.func, "value", node.func)]]
            if any(is_module(part.known) for part in called) and _name_of(node) not in _WEIGHTS:
                return ()
        return value.data

    def _is_setting(self, store: Event) -> bool:
        return _stored(store).key in self._trace.settings

    # When a statement runs

    def _precedes_step(self, event: Event) -> bool:
        """Return whether a statement runs between the last backward pass and an optimizer's step."""
        last_step = max((step.order for step in self._trace.steps), default=0)
        first_loss = self._trace.losses[0].order
        return event.order <= last_step and (first_loss < event.order or last_step < first_loss)

    def _is_at_step(self, event: Event) -> bool:
        """Return whether a statement runs only between the micro-batches of two steps."""
        return not event.is_inside or self._implies(event.path, self._is_gate)

    def _is_frequent(self, event: Event) -> bool:
        """Return whether a statement may run for several micro-batches of a step."""
        return not (self._is_at_step(event) or self._implies(event.path, self._is_periodic))

    def _implies(self, condition: Value, is_wanted: Callable[..., bool], *, holds: bool = True) -> bool:
        """Return whether a condition holds, or fails, only together with a test of the wanted kind."""
        if (key := (condition, holds, is_wanted.__name__)) not in self._implied:
            if condition.logic or isinstance(condition, Assignment):
                inner = holds != (condition.logic == "not")
                parts = [self._implies(part, is_wanted, holds=inner) for part in condition.data]
                if (condition.logic == "or") == holds and any(parts):
                    # The script may also step for another reason, as at the end of an epoch.
                    others = (part for part, is_implied in zip(condition.data, parts, strict=True) if not is_implied)
                    parts = [all(self._is_other_gate(part, condition) for part in others)]
                self._implied[key] = any(parts)
            else:
                self._implied[key] = is_wanted(condition, holds=holds)
        return self._implied[key]

    def _is_other_gate(self, part: Value, alternatives: Value) -> bool:
        spelled = {ast.dump(node) for test in self._to_step if (node := self._node(test))}
        is_written = isinstance(self._node(alternatives), ast.BoolOp)
        return is_written and all(
            node and ast.dump(node) in spelled for node in map(self._node, {*part.tests()} - self._to_step)
        )

    def _is_gate(self, test: Value, *, holds: bool) -> bool:
        node = self._node(test)
        if getattr(node, "attr", "") == "sync_gradients":
            return holds
        if self._candidate.form is not Form.GATE or not isinstance(node, ast.Compare):
            return False
        if ast.dump(node) in map(ast.dump, self._candidate.gates):
            return holds == isinstance(node.ops[0], ast.Eq | ast.GtE | ast.Gt)
        sides = {ast.dump(node.left), ast.dump(node.comparators[0])}
        gates = ((use.modulo, use.wanted) for use in self._uses.indices if use.is_gate)
        is_same = any(modulo and wanted and sides == {ast.dump(modulo), ast.dump(wanted)} for modulo, wanted in gates)
        return is_same and holds == isinstance(node.ops[0], ast.Eq)

    def _is_periodic(self, test: Value, *, holds: bool) -> bool:
        """Return whether a test has this result at most once in a step, as `i % 100 == 0`, `i == last` or the gate."""
        node = self._node(test)
        if self._is_gate(test, holds=holds):
            return True
        if not isinstance(node, ast.Compare) or holds != isinstance(node.ops[0], ast.Eq):
            return False
        starts = _starts([test])
        if not isinstance(node.ops[0], ast.Eq | ast.NotEq) or not starts or not all(map(self._counts_steps, starts)):
            return False
        if not is_modulo(node.left):
            return self._is_one_index(test.selectors) or any(use.operand is node.left for use in self._uses.indices)
        modulus = self._modulus(node.left)
        return not (
            type(modulus) is int and modulus < self._number and any(start.key in self._indices for start in starts)
        )

    def _is_one_index(self, parts: Sequence[Value]) -> bool:
        """Return whether one of these values is an index plus a constant, and the others stay the same in a step."""
        changing = [part for part in parts if any(start.key in self._indices for start in _starts([part]))]
        if len(changing) != 1:
            return False
        value = changing[0]
        is_sum = isinstance(getattr(self._node(value), "op", None), ast.Add | ast.Sub)
        is_copy = isinstance(value, Assignment) or (value.logic == "and" and len(value.data) == 1)
        return isinstance(value, Start) or ((is_sum or is_copy) and self._is_one_index(value.data))

    def _counts_steps(self, start: Start) -> bool:
        return start.key in self._indices or all(map(self._is_at_step, self._changes[start.key]))

    def _modulus(self, node: Any) -> int | None:
        return next((value.known for value in self._trace.values[node.right] if type(value.known) is int), None)

    def _node(self, value: Value) -> Any:
        return self._trace.origins.get(value, ("", None))[1]

    def _at_loop(self, reason: str) -> Obstacle:
        return Obstacle(self._file, self._candidate.region.lineno, reason)


def _obstacle(event: Event, reason: str) -> Obstacle:
    return Obstacle(event.file, event.node.lineno, reason)


def _stored(store: Event) -> Assignment:
    assert isinstance(store.value, Assignment)
    return store.value


def _starts(values: Iterable[Value]) -> list[Start]:
    return [value for value in reachable(values, Value.inputs) if isinstance(value, Start)]


def _builds_on_itself(store: Event) -> bool:
    """Return whether a statement computes a variable from what an earlier micro-batch has left in it."""
    key = _stored(store).key
    return any(key in (start.key, (start, CONTENT)) for start in _starts([store.value]))


def _name_of(node: ast.AST | None) -> str:
    return called_name(node) if isinstance(node, ast.Call) else ""


def _item_of(node: ast.AST | None) -> object:
    """Return the constant with which an expression picks an item; None for other expressions."""
    return node.slice.value if isinstance(node, ast.Subscript) and isinstance(node.slice, ast.Constant) else None


def _address(thing: Any) -> int:
    """Return where a plain tensor's elements lie; 0 for anything else."""
    is_dense = (
        is_tensor(thing) and type(thing).__name__ in ("Tensor", "Parameter") and str(thing.layout) == "torch.strided"
    )
    return thing.data_ptr() if is_dense else 0


def _are_weights(thing: Any, addresses: Collection[int] = ()) -> bool:
    """Return whether something is a model, a parameter, a tensor at one of the addresses, or a collection of such."""
    items = thing.values() if issubclass(type(thing), dict) else thing if type(thing) in (list, tuple) else [thing]
    first = next(iter(items), None)
    return is_a(first, "Parameter") or has_parameters(first) or _address(first) in addresses


def _holds_weights(thing: Any) -> bool:
    """Return whether something is an optimizer, or an object with a copy of the weights, as a library's average is."""
    if is_optimizer(thing):
        return True
    if is_tool(thing) or is_module(thing) or optimizer_in(thing) is not None:
        return False
    parts = attributes_of(thing).values()
    return any(_are_weights(part) or (type(part) is list and part and is_tensor(part[0])) for part in parts)
