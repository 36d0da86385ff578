"""Read the numbers that may end the script's running loops, and how much further each can grow.

Nothing shows in the source whether such a *count* is one of steps, of epochs or of something else. `length` finds that
out from how it grows between two readings.
"""

from __future__ import annotations

import ast
from collections.abc import Collection, Hashable, Iterator
from dataclasses import dataclass

from adpsgd_node.auto.loops.stack import OpenLoop, Stack
from adpsgd_node.source.frames import Running
from adpsgd_node.source.loops import end_value
from adpsgd_node.source.scope import Exit
from adpsgd_node.source.syntax import assigned, last_name, reset, variables, walk


@dataclass(frozen=True, slots=True)
class Count:
    """The variable of a `for` loop over a range, or one that a way out of a loop compares with a limit."""

    stack: Stack
    loop: OpenLoop
    variable: str
    value: int
    limit: range | Exit

    @property
    def key(self) -> Hashable:
        """Identifies the count in later readings, without keeping its frame alive."""
        return self.loop.node, self.variable, None if isinstance(self.limit, range) else self.limit

    @property
    def is_of_outermost_loop(self) -> bool:
        return self.loop is self.stack.loops[0]

    @property
    def restarts(self) -> bool:
        """Whether the count begins again in each round of a loop around it, such as in each epoch."""
        outermost, home = self.stack.loops[0], self.loop.running
        if isinstance(self.limit, range):
            return not self.is_of_outermost_loop
        if any(self.variable in loop.targets for loop in self.stack.loops[1:] if loop.running is home):
            return True
        if home is outermost.running:
            return not self.is_of_outermost_loop and self.variable in reset([outermost.node])
        return self.variable in reset(home.scope.node.body)

    @property
    def ends_training(self) -> bool:
        """Whether the limit ends the training, and not only a loop that another function may run again."""
        outermost = self.stack.loops[0]
        if self.loop.running is outermost.running:
            return True
        tested = (name for way_out in outermost.running.scope.exits(outermost.node) for name in way_out.variables)
        return last_name(self.variable) in map(last_name, tested)

    @property
    def is_tested_in_each_step(self) -> bool:
        """False for `while step < n: for batch in loader:`, which trains on to the end of its epoch."""
        return isinstance(self.limit, range) or self.loop is self.stack.loops[-1]

    def rounds_left(self, growth: int) -> int | None:
        """Return how often the count can yet grow by so much and have a step; None if it never ends its loop."""
        if isinstance(self.limit, range):
            return max(0, (self.limit[-1] - self.value) // growth) if growth * self.limit.step > 0 else None
        sign = 1 if growth > 0 else -1
        is_untested = self._steps_before_test(self.limit)
        end = end_value(self.loop.running, self.limit, self.variable, sign, untested=growth if is_untested else 0)
        if end is None:
            return None
        last = end if is_untested else end - sign
        return max(0, (last - self.value) // growth)

    @property
    def growth_in_round(self) -> int | None:
        """By how much the count plainly grows in each round of its loop; None if the source does not show that."""
        if isinstance(self.limit, range):
            return self.limit.step
        match list(self._increments()):
            case [(running, ast.AugAssign(_, ast.Add(), ast.Constant(1)) as only)]:
                # An increment under a condition may count the validations without an improvement.
                body = self.loop.node.body if running is self.loop.running else running.scope.node.body
                return 1 if only in body else None
        return None

    def may_count_patience(self, patience_tests: Collection[tuple[str, int]]) -> bool:
        """Return whether the count may go back to 0, after it has grown evenly for a while.

        patience_tests: file and line of the tests of the script's early stopping.
        """
        if isinstance(self.limit, range):
            return False
        is_tested = (self.loop.running.scope.file, self.limit.line) in patience_tests
        return self.variable in reset([self.loop.node]) or (is_tested and self.growth_in_round is None)

    @property
    def is_raised_before_step(self) -> bool:
        """Whether the count includes the present step already."""
        return (line := self._line_of_increment()) is not None and line <= self.loop.running.line

    def _steps_before_test(self, way_out: Exit) -> bool:
        """Return whether the loop goes from the increment to the step before it tests the limit."""
        steps, tests = self.loop.running.line, way_out.line
        if self.variable in self.loop.targets:
            return steps < tests
        if (counts := self._line_of_increment()) is None:
            return False
        return counts <= steps < tests or steps < tests < counts or tests < counts <= steps

    def _line_of_increment(self) -> int | None:
        """Return the line of the loop in which the count grows; that of the running call if it has grown inside it."""
        home = self.loop.running
        for running, node in self._increments():
            if running is home:
                return node.lineno
            return home.line if node.lineno <= running.line else None
        return None

    def _increments(self) -> Iterator[tuple[Running, ast.stmt | ast.expr]]:
        """Yield the statements that raise a variable of this name, in its loop and in the running functions inside."""
        home, frames = self.loop.running, self.stack.frames
        for running in frames[frames.index(home) :]:
            for node in walk(running.loops[:1] if running is home else running.scope.node.body):
                if _advances(node, last_name(self.variable)):
                    yield running, node


def _advances(node: ast.AST, name: str) -> bool:
    """Return whether an assignment computes a variable with this last name from its own value, as `n += 1` does."""
    if not isinstance(node, ast.Assign | ast.AugAssign | ast.NamedExpr):
        return False
    read = variables(node.target if isinstance(node, ast.AugAssign) else node.value)
    return any(variable in read and last_name(variable) == name for variable in assigned([node]))


def counts_in(stack: Stack, ranges: dict[ast.AST, range | None]) -> Iterator[Count]:
    """Yield the counts of the running loops.

    ranges: the range of each loop at its first reading, which this function adds. A bound may change while its loop
        runs, as in `for step in range(step, steps)`.
    """
    for loop in stack.loops:
        if loop.node not in ranges:
            ranges[loop.node] = loop.numbers
        if (numbers := ranges[loop.node]) and (value := loop.number_in(numbers)) is not None:
            yield Count(stack, loop, loop.targets[-1] if loop.targets else "", value, numbers)
        for way_out in loop.running.scope.exits(loop.node):
            for variable in dict.fromkeys(way_out.variables):
                if type(value := loop.running.number(variable)) is int:
                    yield Count(stack, loop, variable, value, way_out)
