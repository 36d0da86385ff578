"""Limit the jump of a counter, so that a variable which the script carries from step to step misses nothing.

A *stretch* is a sequence of steps in each of which a statement runs, such as the first hundred for `if step < 100:`.

| the statement                               | a jump stops at                                                       |
|---------------------------------------------|-----------------------------------------------------------------------|
| sets its variable, as `lr = f(step)`        | the end of the latest stretch                                         |
| can be repeated, as `lr *= 0.5`             | both ends of each stretch. In between, it runs once for each step     |
| builds on itself otherwise: `lr *= f(step)` | each step in which it runs                                            |
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import chain

MAX_TESTED = 1 << 22
"""Most values at either end of a jump that are tested one by one, which takes about a second."""


class Effect(enum.Enum):
    """What a statement does to its variable; see the table above."""

    SETS = enum.auto()
    REPEATS = enum.auto()
    BUILDS = enum.auto()
    UNKNOWN = enum.auto()
    """The source does not show when the statement runs, so no jump can allow for it."""


@dataclass(frozen=True, slots=True)
class Carry:
    """A statement that assigns a variable which the rate or the loss of a later step reads."""

    runs: Callable[[int], bool]
    """Returns whether the statement may run at this value of the counter."""
    effect: Effect
    key: str = ""
    """The text by which rewritten code names the statement."""
    file: str = ""
    line: int = 0
    feeds_rate: bool = True
    moves: bool = False
    """Whether the statement changes when statements run, as `next_cut += 100` does for `if step >= next_cut:`."""
    may_be_data: bool = False
    """Whether it is a `next(x)` that feeds only the loss, and so usually takes a batch."""

    def first_stop(self, runs: Callable[[int], bool], steps: int, *, in_order: bool) -> int:
        """Return how far a jump by `steps` may go.

        runs: returns whether the statement runs in the step on which a jump of that length lands.
        in_order: whether a statement is being repeated. Its repeats must be over before this statement begins to run.
        """
        if self.effect is Effect.UNKNOWN:
            return steps
        if self.effect is Effect.SETS and not (self.moves or in_order):
            return next((at for at in tested(range(steps)[::-1]) if runs(at) and not runs(at + 1)), steps)
        if not runs(0):
            return next((at - in_order for at in tested(range(1, steps + 1)) if runs(at)), steps)
        if self.effect is Effect.BUILDS or self.moves or not runs(-1):
            return 0
        return next((at for at in tested(range(steps)) if not runs(at + 1)), steps)

    def may_repeat(self, runs: Callable[[int], bool], steps: int) -> bool:
        """Return whether the counter may jump back by `steps`: the statement runs in none of them, or does no harm."""
        ran = {runs(at) for at in range(-steps - 1, 1)}
        return ran == {False} or (ran == {True} and self.effect is not Effect.BUILDS and not self.moves)


def tested(values: range) -> Iterator[int]:
    """Yield these values, without the middle of a very long range."""
    return chain(values[:MAX_TESTED], values[MAX_TESTED:][-MAX_TESTED:])
