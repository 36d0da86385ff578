"""Drive the loop `for step in node.steps(N):`, whose numbers are those of the run."""

from __future__ import annotations

from collections.abc import Iterator

from adpsgd_node.core.loop.finish import FinishReason
from adpsgd_node.core.loop.steps import StepUnit
from adpsgd_node.trainer.drivers.epochs import EpochDriver
from adpsgd_node.trainer.loop import Loop


class NumberedSteps(EpochDriver):
    """Sets the run's target from the loop's length, and finishes the node before the loop's last step."""

    skips_steps_after_end = True

    def __init__(self, loop: Loop) -> None:
        super().__init__(loop)
        self.counts_steps = self.asks_to_stop = True
        self.target_is_open = False

    def explains_rate(self) -> bool:
        return True

    def numbers(self, count: int) -> Iterator[int]:
        """Yield the run's step before each step of the script, until the run ends; see `Node.steps`."""
        loop = self.loop
        loop.drive_by(self)
        count, step, header = loop.host.target_steps or count, -1, loop.host.header
        loop.set_step_unit(StepUnit.REFERENCE_BATCH, count, has_epoch_limit=False)
        while True:
            run, earlier = loop.run(), header.script_target  # the daemon may not have read the newest target yet
            reached, target = loop.steps.place(count, run)
            if loop.steps.has_divided:
                reached = min(reached, loop.steps.for_counter(loop.run()).done)
            # If steps differ in size, the target in samples is an estimate. It is renewed when it is off by more than a
            # tenth of what is left, and so more often toward the end.
            is_off = abs(target - header.script_target) > (target - run.progress) / 10 or loop.passes.shape is not None
            # With a loader, wait for the first step, which shows how many samples a step has.
            if (loop.steps.made or not loop.passes.sizes) and is_off:
                self._set_target(target, "node.steps()", count)
            # A divided step, or one of a batch below the reference, may be less than a step of the run, so its number
            # may come again.
            is_whole = not loop.steps.no_op and loop.steps.scale >= 1 and loop.steps.divisor == 1
            before, step = step, max(step + is_whole, reached, 0)
            loop.host.between_batches()
            ended, is_own_target = loop.run().ended, loop.run().target in (0, earlier, header.script_target)
            # A node that has trained alone has the run's model anyway, so it keeps its last step.
            is_last = is_own_target and step >= count - 1 and loop.stops_alone and not loop.has_trained_alone
            if (ended or is_last) and before < count - 1 and not loop.steps.detached:
                if not loop.host.keeps_best():
                    self.finish(FinishReason.LAST_STEP)
                loop.no_ops.skip_next(catching_up=False)
                yield count - 1
            if ended or is_last or (is_own_target and step >= count):
                return
            yield step
