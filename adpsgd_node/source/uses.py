"""List what a round of the training loop carries to its learning rate and its loss, and which counts they read.

A rate that each round computes from the counter alone survives any jump of that counter. Only a *carried* variable,
which keeps its value from one round to the next, can miss something. So each statement that assigns one is listed, with
a function that tells at which values of the counter it runs.
"""

from __future__ import annotations

import ast
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass

from adpsgd_node.core.loop.carry import Carry, Effect
from adpsgd_node.source.graph import MAX_TERM, Assignment, Graph, Start, Value, reachable
from adpsgd_node.source.syntax import called_name, incremented, key_of
from adpsgd_node.source.values import UNKNOWN


@dataclass(frozen=True, slots=True)
class Use:
    """A variable that changes in each step, and that the rate or the loss reads."""

    key: str
    """The key of the statement that changes it: an increment by one, or the header of the loop."""
    file: str
    line: int
    module: str
    variable: str
    feeds_rate: bool
    """False if only the loss reads it."""
    is_count: bool
    """Whether it is a whole number, and not an item of another kind in the loop's header."""


@dataclass(frozen=True, slots=True)
class Uses:
    """What the rate and the loss of a round depend on."""

    variables: tuple[Use, ...] = ()
    carries: tuple[tuple[str, Carry], ...] = ()
    """The statements that assign carried variables, each with the key of the counter that decides when they run."""
    scheduling: frozenset[tuple[str, int]] = frozenset()
    """See `Graph.scheduling`."""
    other_powers: frozenset[ast.expr] = frozenset()
    """Each `a ** b` that is no part of the rate or the loss."""
    pacing: frozenset[str] = frozenset()
    """The keys of the counts whose growth since the last optimizer step decides when the next one comes."""


def uses_in(graph: Graph, counters: Mapping[str, tuple[str, int]]) -> Uses:
    """Return what a round's rate and loss depend on.

    counters: the variable and the increment of each counter that follows the run, by key; the main counter first.
    """
    reader = _Reader(graph, counters)
    variables, powers = tuple(dict.fromkeys(reader.variables())), frozenset(reader.other_powers())
    carries = (*reader.carries(), *reader.thresholds())
    pacing = frozenset(reader.pacing())
    graph.close()
    return Uses(variables, carries, frozenset(graph.scheduling), powers, pacing)


class _Reader:
    """Reads one graph."""

    def __init__(self, graph: Graph, counters: Mapping[str, tuple[str, int]]) -> None:
        self._graph, self._counters = graph, counters
        self._counting = {
            one.key: one for one in graph.assignments if counters.get(_key(one), ("",))[0] == (one.variable or None)
        }
        """The statement that advances each counter, by the key of its variable."""
        self._measured: dict[Value, bool] = {}
        self._of_rate = set(reachable(graph.rates, lambda one: [*self._computed_from(one), *self._decided_by(one)]))
        # An index into the data reaches the loss, too, but is no schedule.
        self._in_loss = set(reachable(graph.losses, lambda one: [*one.data, *self._earlier(one)]))
        self._of_loss = set(reachable(self._in_loss, lambda one: [*one.data, *self._decided_by(one)]))
        self._near_loss = set(reachable(graph.losses, self._computed_from))

    def variables(self) -> Iterator[Use]:
        graph = self._graph
        for one in graph.assignments:
            if (start := graph.starts.get(one.key)) is None:
                continue
            is_count, feeds_rate = type(start.present) is int, start in self._of_rate
            if one in graph.header:  # tests of an index usually look for the last batches, to accumulate these
                is_used = (feeds_rate and start.term is not None) or (is_count and start in self._in_loss)
            else:
                by_one = (found := incremented(one.node)) is not None and getattr(found[1], "value", 0) == 1
                is_used = (feeds_rate or (by_one and start in self._of_loss)) and is_count and self._counts(one)
            if is_used:
                yield Use(_key(one), one.file, one.node.lineno, one.module, one.variable, feeds_rate, is_count)

    def carries(self) -> Iterator[tuple[str, Carry]]:
        graph = self._graph
        carried = [one for one in graph.assignments if self._is_carried(one)]
        tested = {start.key for one in carried for test in self._tests(one) for start in _starts(test)}
        listed = set[tuple[str, Value]]()
        main = [one for one in self._counting.values() if _key(one) == next(iter(self._counters))]
        for one in carried:
            if (_key(one), one.path) in listed:  # an inner loop runs a statement for each parameter group
                continue
            listed.add((_key(one), one.path))
            read = {start.key for test in self._tests(one) for start in _starts(test)}
            counters = [each for key, each in self._counting.items() if key in read] or main
            for counter in counters or (None,):
                carry = self._carry(one, counter, is_tested=one.key in tested)
                is_arithmetic = carry.effect is Effect.REPEATS or (one.term and carry.effect is not Effect.UNKNOWN)
                if carry.feeds_rate or is_arithmetic:
                    yield _key(counter) if counter else "", carry

    def thresholds(self) -> Iterator[tuple[str, Carry]]:
        """Yield the calls that run only on one side of a threshold. Each may set something, so its last run counts."""
        for one in {call.path: call for call in self._graph.calls}.values():
            tests = [test for test in self._tests(one) if _starts(test)]
            read = {start.key for test in tests for start in _starts(test)}
            is_plain = len(read) == 1 and all(test.term and not _selects(test) for test in tests)
            if is_plain and (counter := self._counting.get(read.pop())) is not None:
                yield _key(counter), self._carry(one, counter, is_tested=False)

    def pacing(self) -> Iterator[str]:
        """Yield each count that a test before the optimizer step compares with a mark, which is set from that count."""
        for test in self._graph.to_step:
            read = {start.key for start in _starts(test)}
            marks = [one for one in self._graph.assignments if one.key in read and test in one.path.tests()]
            counts = {start.key for one in marks for value in one.data for start in _starts(value)}
            counts = (counts & read) - {one.key for one in marks}
            yield from (_key(one) for one in self._graph.assignments if one.key in counts)

    def other_powers(self) -> Iterator[ast.expr]:
        return (node for node, one in self._graph.powers.items() if one not in self._of_rate | self._of_loss)

    def _is_carried(self, one: Assignment) -> bool:
        start = self._graph.starts.get(one.key)
        if start is None or one in self._graph.header:
            return False
        if one.key in self._counting:  # a second counter that stops, as after a warm-up, must have made its last jump
            return start in self._of_rate and any(test.term and _starts(test) for test in self._tests(one))
        if start in self._of_rate:
            is_by_scheduler = one.data[0].is_opaque and not one.data[0].data
            return one in self._of_rate and not is_by_scheduler
        # A weight of the loss is a float. So is a temperature that the loop sets on a layer, whose code is not traced.
        is_weight = type(start.present) is float and (start in self._of_loss or one.key in self._graph.of_layers)
        is_drawn = start in self._in_loss and isinstance(one.node, ast.Call) and called_name(one.node) == "next"
        # A whole number that builds on itself may be a position in the data, but one that is set is a size or stage.
        is_size = type(start.present) is int and start in self._near_loss and not self._builds(one.key)
        return (is_weight or is_drawn or is_size) and not self._is_measured(one)

    def _carry(self, one: Assignment, counter: Assignment | None, *, is_tested: bool) -> Carry:
        """Describe a statement by one counter. is_tested: whether its variable decides when a statement runs."""
        graph, tests = self._graph, self._tests(one)
        own = counter and graph.starts.get(counter.key)
        others = {*self._counting, *(each.key for each in graph.header)} - {own and own.key}
        known = {
            test
            for test in tests
            if test.term and not self._is_measured(test) and others.isdisjoint(start.key for start in _starts(test))
        }
        unknown = [test for test in tests if test not in known]
        if one not in reachable(one.data, self._computed_from):
            # A plain test of another counter ends a stretch by that counter.
            hidden = (test for test in unknown if not test.term or len(_starts(test)) > 1)
            hides_count = any(start.key in self._counting for test in hidden for start in _starts(test))
            effect = Effect.UNKNOWN if hides_count and not any(map(self._reads_loss, unknown)) else Effect.SETS
        elif any(map(_starts, unknown)) or any(map(self._reads_loss, unknown)) or self._reads_loss(one):
            effect = Effect.UNKNOWN
        else:
            is_alone = all(start.key == one.key for start in _starts(one, of=one.key))
            effect = Effect.REPEATS if is_alone and not is_tested else Effect.BUILDS
        # The counter takes its value at its increment, so a statement after the increment belongs to the next step.
        is_later = counter is not None and counter not in graph.header and _runs_after(graph, one, counter)
        shift = self._counters[_key(counter)][1] if counter and is_later else 0
        # A flag that is set again and again changes only once.
        is_set = is_tested and one.known is not UNKNOWN and one.known is graph.starts[one.key].present
        moves = is_tested and not is_set and one.key not in self._counting
        runs = _function(_term(one.path, known, {}), graph.names, (own and own.term) or "_", shift)
        feeds_rate = one in self._of_rate
        may_be_data = not feeds_rate and isinstance(one.node, ast.Call)
        return Carry(runs, effect, _key(one), one.file, one.node.lineno, feeds_rate, moves, may_be_data)

    def _builds(self, key: object) -> bool:
        """Return whether a variable is computed from its own earlier value."""
        own = (one for one in self._graph.assignments if one.key == key)
        return any(one in reachable(one.data, self._computed_from) for one in own)

    def _counts(self, one: Assignment) -> bool:
        """Return whether a statement adds to its variable in each step, and no other statement changes that."""
        is_only = all(other.node is one.node for other in self._graph.assignments if other.key == one.key)
        is_rare = any(_selects(test) for test in self._tests(one))
        return one.key in self._counting or (incremented(one.node) is not None and is_only and not is_rare)

    def _tests(self, one: Assignment) -> list[Value]:
        return [test for test in one.path.tests() if not self._accumulates(test)]

    def _accumulates(self, test: Value) -> bool:
        """Return whether a test holds in each round that has an optimizer step, unlike one that chooses a stage."""
        is_threshold = test.term and not _selects(test) and any(one.key in self._counting for one in _starts(test))
        return test in self._graph.to_step and not is_threshold

    def _earlier(self, value: Value) -> list[Value]:
        """Return what the round before has left in a variable."""
        return [value.final] if isinstance(value, Start) and value.final and value.key not in self._counting else []

    def _computed_from(self, value: Value) -> list[Value]:
        return [*value.data, *value.selectors, *self._earlier(value)]

    def _decided_by(self, value: Value) -> list[Value]:
        """Return the tests that choose a value, without those of a metric, behind which lies a whole evaluation."""
        tests = value.condition.tests() if value.condition else ()
        return [one for one in tests if not self._accumulates(one) and not self._is_measured(one)]

    def _is_measured(self, value: Value) -> bool:
        """Return whether a value comes from a call that was not traced, in this round or an earlier one."""
        if value not in self._measured:
            inputs = reachable([value], lambda one: [*self._computed_from(one), *self._conditions(one)])
            self._measured[value] = any(one.is_opaque for one in inputs)
        return self._measured[value]

    def _conditions(self, value: Value) -> list[Value]:
        return [one for one in (value.condition.tests() if value.condition else ()) if one not in self._graph.to_step]

    def _reads_loss(self, value: Value) -> bool:
        return any(one.is_opaque and one in self._in_loss for one in reachable([value], self._computed_from))


def _key(one: Assignment) -> str:
    return key_of(one.file, one.node)


def _selects(test: Value) -> bool:
    """Return whether a test picks single values of a changing variable, as `==` and `%` do, unlike a threshold."""
    return any(_starts(part) for one in reachable([test], Value.inputs) for part in one.selectors)


def _runs_after(graph: Graph, one: Assignment, other: Assignment) -> bool:
    return graph.assignments.index(one) > graph.assignments.index(other)


def _starts(value: Value, of: object = None) -> list[Start]:
    """Return the changing variables from which a value is computed. of: a variable whose own history does not count."""

    def inputs(one: Value) -> Iterable[Value]:
        versions = reachable([one], lambda each: each.data if each.condition else ()) if of and one is not value else ()
        return () if any(getattr(each, "key", None) == of for each in versions) else one.inputs()

    return [one for one in reachable([value], inputs) if isinstance(one, Start)]


def _term(condition: Value, known: set[Value], done: dict[tuple[Value, bool], str], *, truth: bool = True) -> str:
    """Return an expression that holds wherever a condition may have a truth value, judging by the `known` tests alone.

    done: the results so far, as the conditions of successive branches share their parts.
    """
    if not condition.logic:
        return f"{'' if truth else 'not '}{condition.term}" if condition in known else "True"
    if (condition, truth) not in done:
        parts = (_term(one, known, done, truth=truth != (condition.logic == "not")) for one in condition.data)
        term = (" and " if (condition.logic == "and") == truth else " or ").join(parts)
        done[condition, truth] = f"({term})" if len(term) <= MAX_TERM else "True"
    return done[condition, truth]


def _function(term: str, names: Mapping[str, object], counter: str, shift: int) -> Callable[[int], bool]:
    """Return a term as a function of the counter, for which an error counts as False."""
    used = {one.id: names[one.id] for one in ast.walk(ast.parse(term)) if isinstance(one, ast.Name)}
    evaluate = eval(f"lambda {counter}: {term}", used)  # noqa: S307 - it sees only plain data and arithmetic

    def runs(value: int) -> bool:
        try:
            return bool(evaluate(value - shift))
        except (ArithmeticError, LookupError, TypeError, ValueError):  # as beyond the last milestone
            return False

    return runs
