"""Describe what one round of a training loop computes from what. `flow` builds this graph, and `uses` reads it."""

from __future__ import annotations

import ast
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

from adpsgd_node.source.values import UNKNOWN

MAX_TERM = 2000
"""Most characters in the formula of a value. A longer one counts as not known."""


@dataclass(eq=False, kw_only=True, repr=False)
class Value:
    """A value that the round reads or computes."""

    known: Any = UNKNOWN
    """The value itself, if it is the same in each round."""
    term: str | None = None
    """A Python expression for the value, in the names of `Graph.names`; None unless it is plain arithmetic."""
    data: Sequence[Value] = ()
    """The values from which it is computed."""
    selectors: Sequence[Value] = ()
    """Values that only pick or average the data: an index, a divisor, or the sides of `==`."""
    condition: Value | None = None
    """The condition that decides which of the `data` it is, after a branch."""
    items: Sequence[Value] | None = None
    """The parts of a tuple, or the first items of an iterable."""
    logic: str = ""
    """"and", "or" or "not" if that operator combines the `data`."""
    is_opaque: bool = False
    """Whether it comes from a function whose source was not read, such as a model's output or the time."""

    def inputs(self) -> list[Value]:
        return [*self.data, *self.selectors, *filter(None, [self.condition])]

    def tests(self) -> list[Value]:
        """Return the single tests in a condition."""
        return [one for one in reachable([self], lambda one: one.data if one.logic else ()) if not one.logic]


@dataclass(eq=False, kw_only=True, repr=False)
class Start(Value):
    """What a variable that the loop changes has when the round begins."""

    key: Hashable
    present: Any
    """The variable's value at the time of reading."""
    final: Value | None = None
    """What the variable has when the round ends, and so carries to the next round."""


@dataclass(eq=False, kw_only=True, repr=False)
class Assignment(Value):
    """A value that a statement stores. `next(x)` counts as an assignment to `x`."""

    key: Hashable
    """Identifies the variable, whatever name a function has for its owner."""
    variable: str
    """The variable as the source spells it."""
    node: ast.stmt | ast.expr
    file: str
    module: str
    path: Value
    """The condition under which the statement runs."""


@dataclass(eq=False)
class Graph:
    """One round of a loop. Keep it no longer than a step, as it refers to the script's objects."""

    names: dict[str, Any] = field(default_factory=dict)
    """The constants and the present values of the `starts`, by their names in terms."""
    starts: dict[Hashable, Start] = field(default_factory=dict)
    assignments: list[Assignment] = field(default_factory=list)
    """In the order in which they run."""
    header: list[Assignment] = field(default_factory=list)
    """The variables of a `for` loop's header."""
    rates: list[Value] = field(default_factory=list)
    """The settings of parameter groups that the round changes, as the optimizer step finds them."""
    losses: list[Value] = field(default_factory=list)
    """The values on which `backward` is called."""
    to_step: set[Value] = field(default_factory=set)
    """The tests that decide whether the round has an optimizer step, as with gradient accumulation."""
    calls: list[Assignment] = field(default_factory=list)
    """The statements that only call a function whose source was not read, and so may change anything."""
    of_layers: set[Hashable] = field(default_factory=set)
    """The variables that are attributes of a torch module."""
    powers: dict[ast.expr, Value] = field(default_factory=dict)
    """The result of each `a ** b`."""
    scheduling: set[tuple[str, int]] = field(default_factory=set)
    """File and line of each `if` in whose branches a scheduler is called."""

    def close(self) -> None:
        """Cut the graph's cycles, which would keep the script's tensors until the next garbage collection."""
        for start in self.starts.values():
            start.final = None


def combined(logic: str, *parts: Value) -> Value:
    """Return the result of "and", "or" or "not"."""
    form = "not {}" if logic == "not" else f" {logic} ".join(["{}"] * len(parts))
    return Value(term=term_of(form, parts), data=parts, logic=logic)


def either(condition: Value, first: Value, second: Value) -> Value:
    """Return `first if condition else second`."""
    if first is second:
        return first
    term = term_of("{} if {} else {}", (first, condition, second))
    return Value(term=term, data=(first, second), condition=condition)


def term_of(form: str, parts: Sequence[Value]) -> str | None:
    """Return a term with those of `parts` in place of each `{}`; None if a part has none."""
    terms = [one.term for one in parts]
    return None if None in terms or len(term := f"({form.format(*terms)})") > MAX_TERM else term


def reachable(values: Iterable[Value], inputs: Callable[[Value], Iterable[Value]]) -> Iterator[Value]:
    """Yield these values, their `inputs`, the inputs of those and so on, each once."""
    queue, seen = list(values), set[Value]()
    while queue:
        if (value := queue.pop()) not in seen:
            seen.add(value)
            queue += inputs(value)
            yield value
