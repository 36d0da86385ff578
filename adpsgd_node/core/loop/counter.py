"""Decide how far a script's own step counters jump, so that they show the run's step and miss nothing on the way.

A script counts its own steps, but the run also advances by the steps of other nodes. So after a step, the script's
counters *jump* ahead, all by the same number of optimizer steps. A jump stops at a value that the script waits for:

| the script tests                | the jump stops at                                                                 |
|---------------------------------|-----------------------------------------------------------------------------------|
| `n % k == r`                    | the latest such value, as an earlier evaluation or checkpoint would be superseded |
| the same, to change its state   | each such value, as for `stage += 1`                                              |
| `n == k` or `n in ...`          | each such value                                                                   |
| the end of its loop             | the last value                                                                    |

A jump also stops where a variable that reaches the rate or the loss would miss something; see `carry.py`.

A period of a few steps is different: a GAN that trains its generator in every fifth step needs that proportion among
the node's own steps. So jumps are multiples of such a period.

A node may make several steps for one step of its counters: if its steps are divided, or its batch is smaller than the
run's reference batch. So counters also jump back, and take a value again, unless the script waits for that value.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from adpsgd_node.core.loop.carry import MAX_TESTED, Carry, Effect, tested

SHORT_PERIOD = 10
"""A period of fewer optimizer steps keeps its proportion among the node's own steps."""
MAX_STRIDE = 64
"""Largest number of steps of which jumps are multiples. A counter lags behind the run by up to so many steps."""
MAX_VISITS = 1000
"""Most values of one period at which a jump stops. Beyond that, it stops only at the latest one."""
FAR = 1 << 48
"""More steps than any loop has."""


@dataclass(frozen=True, slots=True)
class Wait:
    """A test by which the script waits for values of a counter."""

    holds: Callable[[int], object]
    """Returns a true value if the script waits for this value of the counter."""
    period: int = 0
    """The k of `n % k`; 0 for a test without a period."""
    changes_state: bool = False
    """Whether the script's branch has an effect that a later visit does not make up for."""
    trains: bool = False
    """Whether the script's branch has a backward pass, so that even a longer period keeps its proportion."""
    saves: bool = False
    """Whether the script's branch seems to write a file."""

    def steps(self, growth: int) -> int:
        """Return after how many optimizer steps the test repeats itself; 0 if it has no period.

        growth: by how much the counter grows in a step.
        """
        return self.period // math.gcd(self.period, growth)

    def is_short(self, growth: int) -> bool:
        """Return whether the test's branch must keep its proportion among the node's own steps."""
        return self.period > 0 and (self.steps(growth) < SHORT_PERIOD or self.trains)


@dataclass(frozen=True, slots=True, kw_only=True)
class Course:
    """What lies ahead of one counter."""

    value: int
    """The value that the counter takes next if it does not jump."""
    increment: int
    """The difference between two successive values; negative for a counter that counts down."""
    per_step: int
    """Number of values in an optimizer step; more than 1 for a counter of micro-batches."""
    last: int | None = None
    """The last value before the loop ends; None if the counter does not end a loop."""
    waits: Sequence[Wait] = ()
    carries: Sequence[Carry] = ()

    @property
    def growth(self) -> int:
        """By how much the counter grows in an optimizer step."""
        return self.increment * self.per_step

    def values(self, steps: int) -> range:
        """Return the values from the next one up to the one on which a jump by `steps` lands, both included."""
        return range(self.value, self.value + (steps * self.per_step + 1) * self.increment, self.increment)

    def runs(self, carry: Carry, steps: int) -> bool:
        """Return whether a statement runs in the step on which a jump by `steps` lands."""
        growth = self.increment * self.per_step
        first = self.value + steps * growth
        return any(map(carry.runs, range(first, first + growth, self.increment)))

    def skip(self, owed: int) -> int:
        """Return how many values a counter of micro-batches skips, of those that divided steps have left out.

        So the counter takes the last values of a divided step, but first any value that the script waits for.
        """
        # A test that holds in each step is one for the step's end. A short period must not keep the counter behind.
        waits = [one for one in self.waits if not 0 < one.period <= abs(self.growth)]
        waits = [one for one in waits if owed < self.per_step or one.changes_state or not one.is_short(self.growth)]
        values = range(self.value, self.value + owed * self.increment, self.increment)
        awaited = (at for at, value in enumerate(values) if any(self._is_last_for(one, value) for one in waits))
        return next(awaited, len(values))

    def _is_last_for(self, wait: Wait, value: int) -> bool:
        """Return whether a test holds for a value but not for the next; `n // 8 == 100` holds for several in a row."""
        return bool(wait.holds(value)) and not wait.holds(value + self.increment)

    def steps_to(self, value: int) -> int:
        """Return the longest jump that does not pass `value`."""
        return max(0, (value - self.value) // self.increment // self.per_step)


@dataclass(frozen=True, slots=True)
class Jump:
    """A decision for all counters of a script."""

    steps: int
    """Optimizer steps by which the counters jump; negative if they repeat values."""
    stride: int = 1
    """The number of steps of which jumps are multiples."""
    missed: Wait | None = None
    """A test whose branch changes the script's state, but has too many values on the way to visit them all."""
    stopped_by: Carry | None = None
    """The statement for whose sake the jump is shorter."""


def choose_jump(
    behind: int, courses: Sequence[Course], most: int = FAR, back: int = 0, *, divided: bool = False
) -> Jump:
    """Return how far the counters jump after a step.

    behind: the steps by which the counters would lag behind the run without a jump; negative if they are ahead.
    most: a further limit of this jump. Unlike `behind`, it does not change which periodic value is the latest.
    back: the most steps by which the counters may jump back.
    divided: whether the node's steps are divided. The counters then go back by one step, also within a short period.
    """
    stride, waits, missed = 1, list[tuple[Course, Wait]](), None
    tests = [(course, wait) for course in courses for wait in course.waits]
    for course, wait in sorted(tests, key=lambda test: test[1].steps(test[0].growth)):
        period = wait.steps(course.growth)
        if wait.is_short(course.growth) and math.lcm(stride, period) <= MAX_STRIDE:
            stride = math.lcm(stride, period)
        else:
            waits.append((course, wait))
    carries = [(carry, functools.partial(course.runs, carry)) for course in courses for carry in course.carries]
    repeated, once = stride, waits
    if divided and not any(wait.trains and wait.steps(course.growth) > 1 for course, wait in tests):
        repeated, once = 1, [(course, wait) for course, wait in tests if not 0 < wait.period <= abs(course.growth)]
    may_repeat = repeated <= min(back, -behind) and all(carry.may_repeat(runs, repeated) for carry, runs in carries)
    if may_repeat and not any(_forbids_repeat(wait, course, repeated) for course, wait in once):
        return Jump(-repeated, stride)
    goal = min([max(0, behind), *(course.steps_to(course.last) for course in courses if course.last is not None)])
    steps = max(0, min(goal, most))
    # Periodic tests come first. They are cheap, and shorten the way on which the others are tested value by value.
    for course, wait in sorted(waits, key=lambda test: not test[1].period):
        if not steps:
            break
        if not wait.period or (wait.changes_state and goal <= MAX_VISITS * wait.steps(course.growth)):
            awaited = _first(wait, course.values(steps))
        else:
            awaited = _latest(wait, course.values(goal), course.per_step)
            missed = wait if wait.changes_state else missed
        steps = steps if awaited is None else min(steps, course.steps_to(awaited))
    stopped_by, in_order = None, any(carry.effect is Effect.REPEATS and runs(0) for carry, runs in carries)
    # The latest stretch of a statement depends on where the others stop the jump.
    for carry, runs in sorted(carries, key=lambda each: each[0].effect is Effect.SETS):
        if steps and (stop := carry.first_stop(runs, steps, in_order=in_order)) < steps:
            steps, stopped_by = stop, carry
    # Between changes that are less than a stride apart, the counters could never jump.
    is_exact = stopped_by is not None and stopped_by.effect is not Effect.SETS and not any(w.trains for _, w in tests)
    return Jump(steps if is_exact else steps - steps % stride, stride, missed, stopped_by)


def _forbids_repeat(wait: Wait, course: Course, steps: int) -> bool:
    """Return whether the script has waited for one of the values that a jump back by `steps` would repeat."""
    # With so short a period, no jump would be possible at all. A further log line or evaluation does no harm.
    if 0 < wait.steps(course.growth) <= steps and not wait.changes_state:
        return False
    return any(map(wait.holds, range(course.value - steps * course.growth, course.value, course.increment)))


def _first(wait: Wait, values: range) -> int | None:
    """Return the first of these values that the script waits for; None if there is none."""
    return next(filter(wait.holds, tested(values)), None)


def _latest(wait: Wait, values: range, per_step: int) -> int | None:
    """Return the latest of these values that the script waits for; None if there is none.

    A test such as `n // 4 % 100 == 0` holds for several values in a row, of which the first is returned.
    """
    backward = values[::-1][: min(MAX_TESTED, 2 * wait.period * per_step)]
    latest = None
    for value in backward:
        if wait.holds(value):
            latest = value
        elif latest is not None:
            break
    return latest


def first_value(ends: Callable[[int], object], value: int, increment: int) -> int | None:
    """Return the first value after `value` at which a counter ends its loop; None if it never does.

    ends: returns a true value for the counter's values from the end on. If it holds for `value` itself, it cannot be
        what ends the loop, which still runs.
    """
    if ends(value) or not ends(value + FAR * increment):
        return None
    low, high = 0, FAR
    while high - low > 1:
        middle = (low + high) // 2
        low, high = (low, middle) if ends(value + middle * increment) else (middle, high)
    return value + high * increment
