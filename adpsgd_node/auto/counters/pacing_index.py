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
from adpsgd_node.core.loop.passes import EpochShape
from adpsgd_node.trainer.loop import Loop


class PacingIndex:
    """Jumps at the last micro-batch of a step. A step without a jump comes before, and shows which one is the last.

    The index also jumps at the first batch of a pass if other nodes have trained on, as during a slow validation. One
    short step does less harm than several steps with an outdated learning rate.
    """

    def __init__(self, counter: Counter, loop: Loop) -> None:
        self.counter, self.site, self._loop = counter, counter.site, loop
        self.site.follows = True
        self._whole = 0
        """The micro-batches of the last step; 0 if a jump or a new pass may have cut that step short."""
        self._so_far = 0
        self._is_cut = False

    def left_out(self) -> int:
        """Return how many values the index leaves out, which is about to take its next value."""
        site, steps, passes = self.site, self._loop.steps, self._loop.passes
        if site.ticks == 1:
            self._whole, self._is_cut = 0 if self._is_cut else self._so_far, False
        self._so_far = site.ticks
        self._is_cut |= not site.counted
        # A pass becomes the current one only with its first backward pass, which follows the index's first value.
        this = passes.current if site.counted else passes.beginning
        if this is None or (shape := this.shape) is None:
            return 0
        start, batches = this.epoch * shape.size, 0
        if (not self._is_cut and site.ticks == self._whole) or not (site.counted or this.no_op):
            batches = self._loop.decide(lambda: self._decide(start, shape))
            self._is_cut |= batches > 0
        # The index cannot go back. If extra samples held the run behind it, the index would grow beyond its epoch.
        steps.least = max(steps.least, start + min(shape.size, (site.counted + 1 + batches) * shape.batch))
        this.left_out += batches
        return batches

    def _decide(self, start: int, shape: EpochShape) -> int:
        """Return the batches to leave out, on rank 0. start: the run's progress at the start of the pass's epoch."""
        loop, site = self._loop, self.site
        run = loop.run()
        done = (run.progress - run.unearned - start) // shape.batch
        if site.counted:
            done += site.ticks - 1  # the run counts the earlier micro-batches of this step only at its end
        elif done <= loop.passes.step_batches * loop.nodes():  # this lag is usual, and not worth a short step
            return 0
        course = Course(value=site.value or 0, increment=site.increment, per_step=1, waits=self.counter.waits())
        return choose_jump(min(done, shape.length - 1) - site.counted, [course]).steps
