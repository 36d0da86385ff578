"""Keep the variables that a loop carries to its rate and its loss as on one machine, while the counters jump.

`source/uses.py` lists the statements, and `core/loop/carry.py` says where a jump stops for each. Stopping is the slower
way that is right. If it keeps the counter behind the run for long, the statement is given up, with a warning.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from adpsgd_node.auto.counters.advice import Advice
from adpsgd_node.auto.counters.counter import Counter
from adpsgd_node.auto.counters.repeat import REPEATABLE, REPEATED, Repeat
from adpsgd_node.auto.counters.stack import Stack
from adpsgd_node.core.loop.carry import Effect
from adpsgd_node.core.loop.counter import MAX_VISITS, Jump
from adpsgd_node.source.uses import Uses

MAX_STOPS = 50
"""Stops after which a node that trains gives a statement up, if its counter has not reached the run's step since."""


class Carried:
    """The carried variables of one script."""

    def __init__(self, advice: Advice) -> None:
        self.uses = Uses()
        self._advice = advice
        self._given_up: set[str] = set()
        self._stops = self._unread = 0
        """`_unread`: the readings that are due before the next jump, as a statement may have moved a threshold."""

    @property
    def is_outdated(self) -> bool:
        return self._unread > 0

    def read(self, stack: Stack, counters: list[Counter], depth: int | None) -> None:
        """Trace the running loop, and give each counter its statements. counters: the main counter first."""
        self.uses, self._unread = stack.uses([one.site for one in counters], depth), max(0, self._unread - 1)
        earlier, by_key = dict(REPEATED), {one.site.key: one for one in counters}
        self.close(counters)
        for key, carry in self.uses.carries if counters else ():
            if carry.key in self._given_up:
                continue
            if carry.effect is Effect.REPEATS and carry.key in REPEATABLE:
                REPEATED[carry.key] = earlier.get(carry.key) or Repeat(carry.key, feeds_rate=carry.feeds_rate)
            elif carry.effect is Effect.REPEATS and carry.may_be_data:
                continue
            elif carry.effect is Effect.REPEATS:
                carry = replace(carry, effect=Effect.BUILDS)
            by_key.get(key, counters[0]).carries.append(carry)

    def keep_up(self, counter: Counter, steps: int) -> bool:
        """Prepare for a counter's jump; return whether the loop must be read again during the next two steps."""
        for carry in counter.keep_up(steps):
            self._advice.left_out(carry)
        moving = [one for one in counter.carries if one.moves and one.effect is not Effect.UNKNOWN]
        course = counter.course(counter.site.value or 0, called=False)
        if not self._unread and any(course.runs(one, steps) for one in moving):
            self._unread = 2  # the statement may come after the next optimizer step
        return self.is_outdated

    def decided(self, jump: Jump, counters: Iterable[Counter], *, behind: int, trains: bool) -> None:
        """Count the stops, on rank 0. behind: the steps that the counter was behind the run before this jump."""
        if jump.steps + jump.stride > behind:
            self._stops = 0
        elif (carry := jump.stopped_by) is not None:
            self._stops += 1
            if self._stops > (MAX_STOPS if trains else MAX_VISITS):
                self._given_up.add(carry.key)
                self._advice.left_out(carry)
                REPEATED.pop(carry.key, None)
                for counter in counters:
                    counter.carries = [one for one in counter.carries if one.key != carry.key]

    @staticmethod
    def close(counters: Iterable[Counter]) -> None:
        """Stop following the statements, as after the run's end, when a counter may jump very far."""
        REPEATED.clear()
        for counter in counters:
            counter.carries = []
