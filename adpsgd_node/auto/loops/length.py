"""Find the length of a script's training from its running loops, so that `--epochs` and `--steps` can be left out.

A count that has grown by the same amount in successive steps counts steps. One of the outermost loop that grows by the
same amount from pass to pass counts epochs. A loop over folds or trials is no part of the training
(`source/outer_loops.py`), and does not count here.

A length that is too low would cut the training short. So there is none if the script may train again after its loop,
and a length is withdrawn as soon as a reading contradicts it.
"""

from __future__ import annotations

import ast
from collections.abc import Collection, Hashable
from dataclasses import dataclass

from adpsgd_node.auto.loops.counts import Count, counts_in
from adpsgd_node.auto.loops.stack import Reading, Stack
from adpsgd_node.source.stages import trains_again
from adpsgd_node.source.syntax import SOURCES, shown_place

SEARCHED_STEPS = 8
"""The first steps of a loop, in which a counter of steps is looked for."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Counter:
    """The count by whose limit the script ends after a number of steps."""

    variable: str
    place: str
    shown: int
    """The steps that the counter stood for before the script's first step."""
    steps_left: int
    """The steps that follow the one in which the counter was read."""


class LoopLength:
    """Reads the loops around one script's steps, from their first step until the outermost of them ends."""

    def __init__(self, stack: Stack, reading: Reading) -> None:
        """reading: the result of `place_of_reading` for the first training batch; empty without a loader."""
        self.depth = stack.depth_of(reading)
        """Number of loops around the `for` loop over the loader; None if no such loop takes the batches."""
        self.has_pass_in_each_round = self.depth is not None or (bool(reading) and stack.begins_pass_in_each_round())
        self.outermost = stack.loops[0].key if stack.loops else None
        self.whole_training = None if not stack.loops or trains_again(stack.frames) else self.outermost
        """The key of the loop after which the script does not train again; None if that is not plain."""
        self.is_endless = bool(stack.loops) and stack.loops[0].is_endless
        self.is_in_library = bool(stack.loops) and stack.loops[0].running.scope.file not in SOURCES
        self.place = stack.epoch_loop(self.depth).place if stack.loops else ""
        """File and line of the loop over epochs, or else of the outermost loop; empty if no source shows a loop."""
        self._ranges: dict[ast.AST, range | None] = {}
        self.steps_read = self._last_step = 0
        """The steps in which a counter was searched for, and the last of them."""
        self._by_steps: dict[Hashable, list[int]] = {}
        """The values of each count in the last successive steps that were searched."""
        self._counter: tuple[Hashable, int] | None = None
        """The key of the counter of steps, and its growth in a step."""
        self._pass_lengths: set[int] = set()
        """The numbers of batches in the passes that were read."""
        self._by_passes: dict[Hashable, tuple[int, int, int | None]] = {}
        """For each count of the outermost loop: its last value, the pass of that value, and its growth in a pass."""

    @property
    def searches(self) -> bool:
        """Whether the next step is to be read, as a counter of steps may still turn up."""
        return self._counter is None and self.steps_read < SEARCHED_STEPS

    def read_step(self, stack: Stack, steps: int) -> Counter | None:
        """Return the counter of steps, once one has shown. steps: the script's so far, with the present one."""
        counts = list(counts_in(stack, self._ranges))
        if self.searches:
            if steps > self._last_step + 1:  # a replay may cut each epoch short, whose index then grows like a counter
                self._by_steps.clear()
            self.steps_read, self._last_step = self.steps_read + 1, steps
            found = [
                (counter.steps_left, index, growth)
                for index, count in enumerate(counts)
                if (growth := self._growth_in_step(count))
                and (counter := self._as_counter(count, growth, steps, counts))
            ]
            if found:
                _, index, growth = min(found)
                self._counter = counts[index].key, growth
        key, growth = self._counter or (None, 0)
        count = next((count for count in counts if count.key == key), None)
        return None if count is None else self._as_counter(count, growth, steps, counts)

    def _growth_in_step(self, count: Count) -> int:
        """Note a count's value, and return its growth if that was the same in the last two steps; else 0."""
        values = self._by_steps.setdefault(count.key, [])
        values.append(count.value)
        match values[-3:]:
            case [first, second, third] if second - first == third - second:
                return third - second
        return 0

    def _as_counter(self, count: Count, growth: int, steps: int, counts: list[Count]) -> Counter | None:
        """Return what a count that grows with each step says of the training; None if its limit does not end that."""
        if not (count.ends_training and count.is_tested_in_each_step) or (left := count.rounds_left(growth)) is None:
            return None
        shown = count.value // growth - steps + (not count.is_raised_before_step)
        if count.restarts:
            # `for epoch in range(epochs): for step in range(n):`
            if self.has_pass_in_each_round:  # the passes show the epochs
                return None
            outer = next((one for one in counts if one.is_of_outermost_loop and isinstance(one.limit, range)), None)
            if outer is None or count.stack.loops[2:] or not isinstance(count.limit, range):
                return None
            assert isinstance(outer.limit, range), "it was chosen for that"
            in_round = -(-len(count.limit) * count.limit.step // growth)
            left += in_round * (outer.rounds_left(outer.limit.step) or 0)
            shown = outer.limit.start * in_round if outer.limit.start > 1 else 0  # a new loop may count from 1
        place = shown_place(count.loop.running.scope.file, count.loop.node.lineno)
        return Counter(variable=count.variable, place=place, shown=shown, steps_left=left)

    def read_pass(
        self, stack: Stack, number: int, length: int, patience_tests: Collection[tuple[str, int]]
    ) -> int | None:
        """Return how many passes follow the present one; None if that is not plain. Call it in a pass's first step.

        number: counts the training passes.
        length: the batches in a pass.
        patience_tests: see `Count.may_count_patience`.
        """
        around = stack.loops[: -1 if self.depth is None else self.depth]
        # A loop in between may have another length in each round, as one over the epochs of a stage has.
        if not around or any(loop.is_endless or loop.numbers is not None for loop in around[1:]):
            return None
        inner = stack.loops[-1].numbers or range(0)  # it may have a round for each batch, or for each step
        counts_batches = self.has_pass_in_each_round and length in (len(inner), inner.stop - inner.start)
        is_direct = not around[1:] and (self.depth is not None or counts_batches)
        self._pass_lengths.add(length)
        ends = []
        for count in counts_in(stack, self._ranges):
            if not count.is_of_outermost_loop or count.may_count_patience(patience_tests):
                continue
            growth = self._growth_in_pass(count, number)
            if growth is None and is_direct:
                growth = count.growth_in_round
            if len(self._pass_lengths) > 1 and growth not in (1, -1):  # it may count batches, and so grow otherwise
                continue
            if growth and (left := count.rounds_left(growth)) is not None:
                ends.append(left)
        return min(ends, default=None)

    def guess_passes(self, stack: Stack) -> int | None:
        """Return how many rounds of the outermost range follow, of which each may have one pass."""
        for count in counts_in(stack, self._ranges):
            if count.is_of_outermost_loop and isinstance(count.limit, range):
                return count.rounds_left(count.limit.step)
        return None

    def _growth_in_pass(self, count: Count, number: int) -> int | None:
        """Note a count's value, and return its growth in a pass: None at first, and 0 if it is not steady."""
        value, earlier, known = self._by_passes.get(count.key, (0, number, None))
        growth = None
        if earlier != number:
            growth, rest = divmod(count.value - value, number - earlier)
            growth = 0 if rest or known not in (None, growth) else growth
        self._by_passes[count.key] = count.value, number, growth
        return growth
