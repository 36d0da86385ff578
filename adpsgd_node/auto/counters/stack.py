"""Find the script's functions and loops that are running, and evaluate their tests for a counter."""

from __future__ import annotations

import ast
import functools
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

from adpsgd_node.auto.counters.site import SITES, Site
from adpsgd_node.core.loop.counter import Wait
from adpsgd_node.source import habits
from adpsgd_node.source.flow import trace
from adpsgd_node.source.formula import as_numbers, formula_of
from adpsgd_node.source.frames import Running, running_frames
from adpsgd_node.source.loops import end_value, is_over_phases
from adpsgd_node.source.scope import Exit, Test
from adpsgd_node.source.syntax import Loop, key_of, last_name, reset, shown_place, variables, walk
from adpsgd_node.source.uses import Uses, uses_in
from adpsgd_node.source.values import Namespace, is_optimizer, value_of

Places = frozenset[tuple[str, int]]
"""Lines of the script, each with its file."""
Waits = dict[object, Wait]
"""Tests of a counter, each under a key that is equal for the same test with the same constants."""


@dataclass(frozen=True, slots=True)
class OpenLoop:
    """A loop that is running."""

    node: Loop
    running: Running

    @property
    def key(self) -> str:
        return key_of(self.running.scope.file, self.node)

    @property
    def place(self) -> str:
        return shown_place(self.running.scope.file, self.node.lineno)

    @property
    def site(self) -> Site | None:
        """The site of the loop's variable; None unless it is a rewritten `for` loop over numbers."""
        site = SITES.get(self.key)
        return site if site is not None and site.laps else None

    @property
    def exits(self) -> list[Exit]:
        return self.running.scope.exits(self.node)

    @property
    def range_variables(self) -> list[str]:
        """The variables of a `for` loop whose header has a range."""
        is_range = isinstance(self.node, ast.For) and "range(" in ast.unparse(self.node.iter)
        return variables(self.node.target) if is_range else []  # type: ignore[union-attr]

    @property
    def is_inside_step(self) -> bool:
        """Whether the loop runs over the script's optimizers."""
        targets = variables(self.node.target) if isinstance(self.node, ast.For) else ()
        return any(is_optimizer(self.running.value(one)) for one in targets)

    @property
    def is_endless(self) -> bool:
        """Whether nothing but an exit ends the loop, as far as its header shows."""
        site = self.site
        return isinstance(self.node, ast.While) or (site is not None and site.length is None and not site.reads_data)


@dataclass(frozen=True, slots=True)
class End:
    """Where a counter ends a loop."""

    value: int
    """The first value with which the loop does not go on."""
    last_step: int
    """The last value that the counter can have during an optimizer step."""
    is_final: bool
    """Whether the training ends right there, and not only a loop that another function may run again."""


class Stack:
    """The script's frames during an optimizer step. Keep it no longer, as a frame keeps its tensors alive."""

    def __init__(self, scheduling: Places = frozenset()) -> None:
        """scheduling: the branches in which the script calls a scheduler, as far as these are known."""
        self.scheduling = scheduling
        self.frames = running_frames()[::-1]
        """The frames whose source can be read, the outermost first."""
        self.loops = [OpenLoop(node, one) for one in self.frames for node in one.scope.loops_at(one.line)]
        """The loops that are running, the outermost first."""

    def epoch_loop(self, depth: int | None) -> OpenLoop:
        """Return the innermost loop around the pass that is not over phases, or else the outermost loop.

        depth: the number of loops around the loop over the loader; None if there is no such loop.
        """
        around = [loop for loop in self.loops[: depth or 0] if not is_over_phases(loop.node, loop.running)]
        return around[-1] if around else self.loops[0]

    def own_loop(self, site: Site) -> OpenLoop | None:
        """Return the running loop whose variable a site is; None if there is none."""
        return next((loop for loop in self.loops if loop.site is site), None) if site.is_loop else None

    def may_be_inside(self, site: Site, depth: int) -> bool:
        """Return False if a site is known to be outside the running loop that has so many loops around it."""
        loop = self.loops[depth]
        if loop.running.has(site.file, site.line):
            return loop.node in loop.running.scope.loops_at(site.line)
        return not any(one.has(site.file, site.line) for one in self.frames[: self.frames.index(loop.running)])

    def restarts(self, site: Site) -> bool:
        """Return whether a counter begins again in each round of a loop around it, such as in each epoch."""
        if site.is_loop:
            return bool(self.loops) and self.loops[0].site is not site
        home = next((one for one in reversed(self.frames) if one.has(site.file, site.line)), None)
        if home is not None and site.variable in reset(home.scope.node.body):
            outer = self.loops[:1] if self.loops and self.loops[0].running is home else []
            return site.variable in reset(loop.node for loop in outer) if outer else bool(self.loops)
        return False

    def exits_of(self, site: Site) -> Iterator[tuple[OpenLoop, Exit, str]]:
        """Yield each way out of a running loop that compares a counter with a limit, and the counter's name there."""
        for loop in self.loops:
            for way_out in loop.exits:
                for variable in dict.fromkeys(way_out.variables):
                    if last_name(variable) == last_name(site.variable) and loop.running.number(variable) == site.value:
                        yield loop, way_out, variable

    def ends(self, site: Site) -> list[End]:
        """Return the values at which a counter ends running loops, the nearest first."""
        assert site.value is not None, "the counter has been measured"
        found, increment = [], site.increment
        if (loop := self.own_loop(site)) is not None and site.length is not None:
            end = site.first + site.length * increment
            found.append(End(end, end - increment, loop is self.loops[0]))
        exits = list(self.exits_of(site))
        # In `while step < n: for batch in loader:`, the script trains on to the end of its epoch.
        around = [
            one.node
            for one in self.loops
            if one.running.has(site.file, site.line) and self.may_be_inside(site, self.loops.index(one))
        ]
        is_exact = not around or any(one.node is around[-1] for one, _, _ in exits)
        for loop, way_out, variable in exits:
            if (value := end_value(loop.running, way_out, variable, increment)) is not None:
                # A step has that value if the loop goes from the increment to the step before it tests the limit.
                counts, steps, tests = site.line, loop.running.line, way_out.line
                steps_first = counts <= steps < tests or steps < tests < counts or tests < counts <= steps
                last_step = value if steps_first and loop.running.has(site.file, site.line) else value - increment
                found.append(End(value, last_step, is_exact and loop.running is self.loops[0].running))
        return sorted(found, key=lambda end: end.last_step * increment)

    def waits(self, site: Site, *, before_step: bool = False) -> Waits:
        """Return the tests of a counter in all running functions.

        before_step: return only the tests that come before the optimizer step in their function.
        """
        found: Waits = {}
        for one in self.frames:
            found |= waits_in(one, site, self.scheduling, up_to=one.line if before_step else None)
        return found

    def uses(self, counters: Sequence[Site], depth: int | None) -> Uses:
        """Return what the rate and the loss of a round depend on.

        counters: those that follow the run, the main counter first.
        depth: the number of loops around the loop over the loader; None if there is no such loop.
        """
        own = [loop for site in counters[:1] if (loop := self.own_loop(site))]
        around = own or [one for one in self.loops[: None if depth is None else depth + 1] if not one.is_inside_step]
        if not around:
            return Uses()
        named = {site.key: (site.variable, site.increment) for site in counters}
        frames = self.frames[self.frames.index(around[-1].running) :]
        try:
            uses = uses_in(trace(frames, around[-1].node, named), named)
        except (RecursionError, SyntaxError):  # both for deep nesting. A rate that changes then gets a warning
            uses = Uses()
        self.scheduling = uses.scheduling
        return uses


def waits_in(
    running: Running, site: Site, scheduling: Places, *, up_to: int | None = None, by_value: bool = False
) -> Waits:
    """Return the tests of a counter in one function.

    A variable stands for the counter if it has the counter's name and about its value.

    scheduling: the branches that call a scheduler.
    up_to: the last line whose tests count.
    by_value: also take a parameter of any name for the counter, if it has about the counter's value.
    """
    found: Waits = {}
    name, parameters = last_name(site.variable), running.scope.parameters if by_value else ()
    tests = [test for test in running.scope.tests if up_to is None or test.line <= up_to]
    uses = [(test, one) for test in tests for one in test.variables if last_name(one) == name or one in parameters]
    if not uses or site.value is None:
        return found
    for test, variable in uses:
        value = running.number(variable)
        if type(value) is int and abs(value - site.value) <= abs(site.increment):
            schedules = (running.scope.file, test.line) in scheduling
            bound = _bound(test, variable, running.variables, value - site.value, schedules=schedules)
            is_phase = test.modulo is None and _divides(test, variable)
            found |= {key: _at_changes(wait, site.increment) if is_phase else wait for key, wait in bound.items()}
    return found


def _divides(test: Test, variable: str) -> bool:
    """Return whether a test divides the counter, and so holds for many values in a row: `step // 100 == phase`."""
    sides = (one.left for one in walk([test.expression]) if isinstance(getattr(one, "op", 0), ast.FloorDiv | ast.Div))
    return any(variable in variables(one) for one in sides)


def _at_changes(wait: Wait, increment: int) -> Wait:
    return replace(wait, holds=lambda value: wait.holds(value) != wait.holds(value - increment))


def _bound(test: Test, variable: str, namespace: Namespace, offset: int, *, schedules: bool) -> Waits:
    """Return a test with the present values of its other variables; nothing if its period is no whole number."""
    period = 0 if test.modulo is None else as_numbers(value_of(test.modulo.right, namespace))
    if test.modulo is not None and (not isinstance(period, int | float) or abs(period) < 1 or period % 1):
        return {}
    formula = formula_of(test.expression, variable)
    constants = formula.constants(namespace)
    changes_state, trains, saves = _effects(test)
    wait = Wait(formula.function(constants, offset), abs(int(period)), changes_state or schedules, trains, saves)
    return {(test, variable, offset, constants): wait}


@functools.cache
def _effects(test: Test) -> tuple[bool, bool, bool]:
    return habits.changes_state(test.branch), habits.has_backward(test.branch), habits.saves(test.branch)
