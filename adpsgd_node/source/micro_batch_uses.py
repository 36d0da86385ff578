"""Read what a script that accumulates gradients does with its indices and its sums over micro-batches.

A divided step leaves the script's number as it is, and ends after fewer micro-batches. So two things must be adjusted:

- An *index* counts the micro-batches. Where the script derives its steps from an index, as in `i % n` and `i // n`, the
  micro-batches that were left out must count, too.
- A *sum* over micro-batches, such as the loss that the script logs, lacks those that were left out. It gets the weight
  of the gradient, unless the script divides it by its own count of micro-batches or samples.

This file only reads spellings, as the loop is rewritten before it runs. `divisible` decides whether it is divided.
"""

from __future__ import annotations

import ast
import functools
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from itertools import takewhile
from typing import Any

from adpsgd_node.source.accumulation import (
    Candidate,
    Form,
    ModuleSource,
    is_modulo,
    statements_of,
    with_definitions,
)
from adpsgd_node.source.formula import is_pure
from adpsgd_node.source.syntax import (
    Function,
    Loop,
    assigned,
    called_name,
    incremented,
    is_variable,
    reset,
    variables,
    walk,
)

_DIVIDING = frozenset({"div", "div_", "_foreach_div_"})
_SHOWING = frozenset({"print", "format", "str", "debug", "info"})


@dataclass(frozen=True, slots=True, kw_only=True)
class IndexUse:
    """An expression that grows by one with each micro-batch, and from which the script derives its steps."""

    operand: ast.expr
    index: str
    """The variable from which the expression is computed."""
    modulo: ast.BinOp | None = None
    """The `operand % n` around the expression; None if the script takes no remainder."""
    wanted: ast.expr | None = None
    """What the script compares the expression, or its remainder, with; None if it means a step's last value."""
    is_gate: bool = False


class Uses:
    """The uses in and around one candidate."""

    def __init__(self, source: ModuleSource, candidate: Candidate) -> None:
        self._source, self._candidate, region = source, candidate, candidate.region
        self._number = "" if candidate.number is None else ast.unparse(candidate.number)
        self._once = set(walk(candidate.once))
        self._each = [one for one in walk(region.body) if one not in self._once]
        """The nodes that run for each micro-batch."""
        self._indices = self._find_indices()
        """For each index, and each variable that is an index plus a constant, that index."""
        regular = filter(self._is_regular, statements_of(region.body))
        self._increments = [(ast.unparse(found[0]), found[1]) for one in regular if (found := incremented(one))]
        self._backwards = [one for one in self._simple(self._each) if source.calls([one], "backward")]
        self._divisions = list(_divisions_in(candidate.scope.body))
        self.indices = list(self._index_uses())
        self.has_plain_gate = candidate.form is not Form.GATE or any(use.is_gate and use.wanted for use in self.indices)
        """Whether the gate, if there is one, simply tests an index."""
        self.counts_at_step = {
            use.operand for use in self.indices if use.operand in self._once and self.restarts_in_each_step(use.index)
        }
        """The reads of an index that give the number of the step's micro-batches."""
        self._list_sums = list(self._sums_of_lists())
        self.plain_sums_of_lists = {call for call in self._list_sums if [*map(is_variable, call.args)] == [True]}
        self.amounts = [amount for name, amount in self._increments if name not in self._indices] + [*self._list_sums]
        """The expressions that can be given the gradient's weight."""
        self.after_backward = set(filter(self._follows_backward, self.amounts))
        """Those of them that come after the backward passes of their micro-batch."""

    def is_sum_over_step(self, variable: ast.expr, amount: ast.expr) -> bool:
        """Return whether an increment can get the weight, and adds to a sum that begins again in each step."""
        return amount in self.amounts and self.restarts_in_each_step(ast.unparse(variable))

    def other_uses_of_position(self) -> Iterator[ast.expr]:
        """Yield the reads of a micro-batch's position in its step that neither test, count nor print it."""
        adjusted = {node for use in self.indices for node in ast.walk(use.operand)}
        untested = {use.modulo for use in self.indices if use.modulo and not use.wanted}
        for node in self._each:
            is_remainder = node in untested and self._is_number(node.right)
            if is_remainder or (self._is_inner_index(node) and node not in adjusted):
                counts = (pair[0] for above in self._source.above(node) if (pair := incremented(above)))
                if ast.unparse(node) not in map(ast.unparse, counts) and not self._is_shown(node):
                    yield node

    def restarts_in_each_step(self, variable: str) -> bool:
        """Return whether the script sets a variable back once in each step."""
        return variable in self._restarting

    @functools.cached_property
    def _restarting(self) -> set[str]:
        candidate, header = self._candidate, []
        if candidate.form is Form.INNER_LOOP:
            blocks, header = [candidate.around.body], variables(candidate.region.target)  # type: ignore[union-attr]
        else:
            branches = (one for one in self._each if isinstance(one, ast.If) and self._tests_position(one.test))
            blocks = [candidate.once, *(one.body for one in branches)]
        direct = self._simple(one for block in blocks for one in statements_of(block, branches=False))
        return {*header, *reset(direct), *_receivers(walk(direct), "clear", "zero_")}

    def _follows_backward(self, node: ast.expr) -> bool:
        backwards = [one for one in self._backwards if not self._source.exclude_each_other(one, node)]
        return bool(backwards) and all(one.lineno < node.lineno for one in backwards)

    # Indices

    def _find_indices(self) -> dict[str, str]:
        candidate, region = self._candidate, self._candidate.region
        # A count under a condition may be one of steps, or of errors, unless the gate tests it.
        direct, of_gate = set(statements_of(region.body, branches=False)), variables(candidate.mark)
        ones = [(one, found[0]) for one in self._each if (found := incremented(one)) and ast.unparse(found[1]) == "1"]
        names = [name for one, count in ones if (name := ast.unparse(count)) in of_gate or one in direct]
        names = [name for name in names if name not in self._falling()]
        if isinstance(region, ast.For):
            header = {called_name(one) for one in ast.walk(region.iter) if isinstance(one, ast.Call)}
            names += variables(region.target)[: not header.isdisjoint(("range", "trange", "enumerate", "count"))]
        if candidate.form is Form.GATE:  # the header may be a progress bar, or the index an argument
            given = region.args.args if isinstance(region, Function) else []
            passed = [*variables(getattr(region, "target", ast.Pass())), *(one.arg for one in given)]
            terms = (term for one in with_definitions(candidate.mark.left, region.body) for term in _terms(one))
            names += [term for term in terms if term in passed][:1]
        indices = {name: name for name in names}
        for node in statements_of(region.body):
            if isinstance(node, ast.Assign) and is_variable(node.targets[0]):
                for term in set(_terms(node.value)) & set(indices):
                    indices.setdefault(ast.unparse(node.targets[0]), indices[term])
        return indices

    def _falling(self) -> list[str]:
        """Return the variables that count down, and so are no indices."""
        counting = (one for one in self._each if incremented(one))
        return assigned(one for one in counting if any(isinstance(part, ast.Sub) for part in ast.walk(one)))

    def _index_of(self, expression: ast.AST) -> str:
        """Return the index to which an expression adds a constant; empty if there is none."""
        found = [self._indices[term] for term in _terms(expression) if term in self._indices]
        return found[0] if len(found) == 1 else ""

    def _index_uses(self) -> Iterator[IndexUse]:
        candidate, parents = self._candidate, self._source.parents
        # A last step after the loop, as under `if (i + 1) % n:`, belongs to the loop.
        around = takewhile(
            lambda one: one is not candidate.scope, [candidate.region, *self._source.above(candidate.region)]
        )
        later = [one for loop in around if isinstance(loop, Loop) for one in self._source.after(loop)]
        later = later[: next((at for at, one in enumerate(later) if set(assigned([one])) & set(self._indices)), None)]
        each, seen = set(self._each), set[ast.AST]()
        for node in walk([*candidate.region.body, *later]):
            if node in seen or not (index := self._index_of(node)):
                continue
            seen.update(ast.walk(node))
            parent, is_gate = parents[node], parents[node] in candidate.gates
            is_left = getattr(parent, "left", None) is node
            if is_left and is_modulo(parent):
                wanted = self._compared_with(parent) if node in each else None
                yield IndexUse(operand=node, index=index, modulo=parent, wanted=wanted, is_gate=is_gate)
            elif is_left and isinstance(getattr(parent, "op", None), ast.FloorDiv | ast.Div):
                if self._mentions_number(parent.right):
                    yield IndexUse(operand=node, index=index)
            elif self.restarts_in_each_step(index) and not isinstance(getattr(node, "ctx", None), ast.Store):
                if node in self._once:
                    yield IndexUse(operand=node, index=index)
                elif node in each and (wanted := self._compared_with(node)) is not None:
                    yield IndexUse(operand=node, index=index, wanted=wanted, is_gate=is_gate)

    def _compared_with(self, node: ast.expr) -> ast.expr | None:
        """Return the value for which the script tests an expression; None if the expression is in no test."""
        match parent := self._source.parents[node]:
            case ast.Compare(left, [sign], [right]) if not isinstance(sign, ast.In | ast.NotIn):
                return other if is_pure(other := right if left is node else left) else None
            case ast.BoolOp() | ast.UnaryOp(ast.Not()):
                return ast.Constant(0)
        return ast.Constant(0) if getattr(parent, "test", None) is node else None

    def _tests_position(self, test: ast.expr) -> bool:
        """Return whether a test depends on the position of a micro-batch in its step."""
        candidate = self._candidate
        nodes = with_definitions(test, candidate.region.body)
        if candidate.form is Form.INNER_LOOP:
            return any(self._is_inner_index(one) for one in nodes)
        is_periodic = any(is_modulo(one) and self._is_number(one.right) for one in nodes)
        return is_periodic or any(
            one in candidate.gates or getattr(one, "attr", "") == "sync_gradients" for one in nodes
        )

    def _is_inner_index(self, node: ast.AST) -> bool:
        is_read = is_variable(node) and isinstance(node.ctx, ast.Load)  # type: ignore[attr-defined]
        index = self._indices.get(ast.unparse(node)) if is_read else None
        return index is not None and self.restarts_in_each_step(index)

    # Sums

    def _is_regular(self, statement: ast.stmt) -> bool:
        """Return whether a statement runs for any micro-batch alike, and not once in a step or in a period."""
        region = self._candidate.region
        for node in takewhile(lambda one: one is not region, self._source.above(statement)):
            if isinstance(node, ast.If) and not self._source.calls([node], "backward"):
                nodes = with_definitions(node.test, region.body)
                if self._tests_position(node.test) or any(is_modulo(one) or self._index_of(one) for one in nodes):
                    return False
        return statement not in self._once

    def is_periodic(self, statement: ast.stmt) -> bool:
        """Return whether a statement runs once in a step or in a period, however many micro-batches are left out."""
        region = self._candidate.region
        if region not in self._source.above(statement):
            return False
        for node in takewhile(lambda one: one is not region, self._source.above(statement)):
            if isinstance(node, ast.If) and not self._source.calls([node], "backward"):
                is_modular = any(map(is_modulo, with_definitions(node.test, region.body)))
                if is_modular or self._tests_position(node.test):
                    return True
        return statement in self._once

    def weighted_sums(self, is_of_batch: Callable[[ast.expr], bool]) -> Iterator[tuple[ast.expr, bool]]:
        """Yield the `amounts` that the script's logs need weighted, each with whether that includes whole numbers.

        is_of_batch: tells whether an amount is computed from a micro-batch.
        """
        fresh = reset(self._simple(one for one in statements_of(self._candidate.region.body, branches=False)))
        fresh -= reset(self._candidate.once)
        sums = {name for name, _ in self._increments} - fresh
        for name, amount in self._increments:
            if name not in sums or name in self._indices:
                continue
            divisors = [divisor for total, divisor in self._divisions if name in _read(total)]
            if self.restarts_in_each_step(name):  # all sums of a step have the weight, so their ratios stay
                if is_of_batch(amount) or any(name in _read(divisor) for _, divisor in self._divisions):
                    yield amount, self._is_in_ratio(name, sums)
            elif is_of_batch(amount):
                is_mean = (
                    any(self._counts(one, sums) for one in divisors) if divisors else self._is_in_ratio(name, sums)
                )
                if not is_mean:
                    yield amount, bool(divisors)
        yield from ((call, False) for call in self._list_sums)

    def _counts(self, divisor: ast.expr, sums: set[str]) -> bool:
        """Return whether a divisor counts micro-batches or their samples, and not steps."""
        nodes = with_definitions(divisor, self._candidate.around.body)
        has_length = any(isinstance(one, ast.Call) and called_name(one) == "len" for one in nodes)
        has_count = any(is_variable(one) and ast.unparse(one) in {*sums, *self._indices} for one in nodes)
        return (has_length or has_count) and not any(map(self._is_number, nodes))

    def _is_in_ratio(self, name: str, sums: set[str]) -> bool:
        """Return whether a sum is in a division, or goes with another sum to a function that may divide them."""
        handing: list[ast.AST] = [node for node in walk(self._candidate.scope.body) if isinstance(node, ast.Return)]
        if self.restarts_in_each_step(name):
            handing += [node for node in self._once if isinstance(node, ast.Call)]
        is_divided = any(name in _read(total) | _read(divisor) for total, divisor in self._divisions)
        return is_divided or any(name in names and len(names & sums) > 1 for names in map(_read, handing))

    def _lists(self) -> set[str]:
        """Return the lists that have an item for each micro-batch of a step."""
        return set(filter(self.restarts_in_each_step, _receivers(self._each, "append", "extend")))

    def _sums_of_lists(self) -> Iterator[ast.Call]:
        lists = self._lists()
        means = {one for pair in self._divisions if lists & _read(pair[1]) for one in walk(pair)}
        for node in walk(self._candidate.once):
            if isinstance(node, ast.Call) and called_name(node) == "sum" and lists & _read(node) and node not in means:
                means.update(ast.walk(node))
                yield node

    def _is_shown(self, node: ast.AST) -> bool:
        """Return whether an expression only goes into a text."""
        user = next(one for one in self._source.above(node) if not isinstance(one, ast.BinOp | ast.Tuple))
        return isinstance(user, ast.FormattedValue) or (isinstance(user, ast.Call) and called_name(user) in _SHOWING)

    def _is_number(self, node: ast.AST) -> bool:
        if self._candidate.form is Form.ACCELERATE and getattr(node, "attr", "") == "gradient_accumulation_steps":
            return True
        return type(node) is type(self._candidate.number) and ast.unparse(node) == self._number

    def _mentions_number(self, expression: ast.AST) -> bool:
        return any(map(self._is_number, ast.walk(expression)))

    @staticmethod
    def _simple(nodes: Iterable[Any]) -> list[Any]:
        """Return the assignments and the calls among these nodes that are statements."""
        kinds = ast.Expr | ast.Assign | ast.AugAssign | ast.AnnAssign
        return [one for one in nodes if isinstance(one, kinds) and one.value is not None]


def _terms(expression: ast.AST) -> list[str]:
    """Return the variables that an expression adds up, such as `i` and `start` for `i + start - 1`."""
    match expression:
        case ast.BinOp(left, ast.Add(), right):
            return _terms(left) + _terms(right)
        case ast.BinOp(left, ast.Sub()):
            return _terms(left)
    return [ast.unparse(expression)] if is_variable(expression) else []


def _read(node: ast.AST) -> set[str]:
    """Return the variables whose values go into an expression, also as in `loss.item()`, but not through a test."""
    if isinstance(node, ast.Compare) and any(map(is_modulo, ast.walk(node))):
        return set()
    if isinstance(node, ast.Call):
        owner = [node.func.value] if isinstance(node.func, ast.Attribute) else []
        return {name for one in (*owner, *node.args, *node.keywords) for name in _read(one)}
    if is_variable(node):
        return {ast.unparse(node), *(_read(node.value) if isinstance(node, ast.Subscript) else ())}
    return {name for one in ast.iter_child_nodes(node) for name in _read(one)}


def _receivers(nodes: Iterable[ast.AST], *methods: str) -> set[str]:
    """Return the variables on which these nodes call one of the methods."""
    called = (one.func for one in nodes if isinstance(one, ast.Call))
    return {ast.unparse(one.value) for one in called if isinstance(one, ast.Attribute) and one.attr in methods}


def _divisions_in(block: Iterable[ast.stmt]) -> Iterator[tuple[ast.expr, ast.expr]]:
    """Yield the dividend and the divisor of each division in a block."""
    for node in walk(block):
        match node:
            case ast.BinOp(total, ast.Div(), divisor) | ast.AugAssign(total, ast.Div(), divisor):
                yield total, divisor
            case ast.Call(ast.Attribute(owner, name), [*given, divisor]) if name in _DIVIDING:
                yield (given or [owner])[0], divisor
