"""Make the index of a loader's batches follow the run, although its growth decides when the optimizer steps.

    if index - last_step >= accumulate:
        optimizer.step()
        last_step = index

A jump at a step's first micro-batch would end that step at once. And `accumulate` may change, as in the warm-up of
YOLO, so the index has no fixed growth by which the run's steps could be counted. It shows the run's batch instead.
"""

from __future__ import annotations

from adpsgd_node.auto.counters.counter import Counter
from adpsgd_node.core.loop.counter import Course, choose_jump
from adpsgd_node.trainer.loop import Loop


class PacingIndex:
    """Jumps at the last micro-batch of a step. A step without a jump comes before, and shows which one is the last."""

    def __init__(self, counter: Counter, loop: Loop) -> None:
        self.counter, self.site, self._loop = counter, counter.site, loop
        self.site.follows = True
        self._whole = 0
        """The micro-batches of the last step; 0 if a jump or a new pass may have cut that step short."""
        self._so_far = 0
        self._is_cut = False

    def left_out(self) -> int:
        """Return how many values the index leaves out, which is about to take its next value."""
        site = self.site
        if site.ticks == 1:
            self._whole, self._is_cut = 0 if self._is_cut else self._so_far, False
        self._so_far = site.ticks
        self._is_cut |= not site.counted
        batches = 0
        if not self._is_cut and site.ticks == self._whole:
            batches = self._loop.decide(self._decide)
            self._is_cut = batches > 0
        # The index cannot go back. If extra samples held the run behind it, the index would grow beyond its epoch.
        steps, passes = self._loop.steps, self._loop.passes
        if (shape := passes.shape) is not None and site.counted:  # a new pass is known only after its first batch
            shown = min(shape.size, (site.counted + 1 + batches) * shape.batch)
            steps.least = max(steps.least, passes.epoch * shape.size + shown)
        if passes.current is not None:
            passes.current.left_out += batches
        return batches

    def _decide(self) -> int:
        run, passes, site = self._loop.run(), self._loop.passes, self.site
        if (shape := passes.shape) is None:
            return 0
        # The run counts the earlier micro-batches of this step only at its end.
        done = (run.progress - run.unearned - passes.epoch * shape.size) // shape.batch + site.ticks - 1
        course = Course(value=site.value or 0, increment=site.increment, per_step=1, waits=self.counter.waits())
        return choose_jump(min(done, shape.length - 1) - site.counted, [course]).steps
