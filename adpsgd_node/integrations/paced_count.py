"""Make a Trainer's count of steps follow the run, so that the count takes every value that it takes on one machine.

The steps and micro-batches that other nodes train are dry, as in a plain loop. The count is of steps of this node's own
batch, also if the run's reference batch is another. The samples of a batch above that one count less, so a Trainer with
such a batch makes further steps, which its count leaves out.
"""

from __future__ import annotations

from collections.abc import Callable

from adpsgd_node.core.loop.steps import RunSteps
from adpsgd_node.integrations.common import ScriptLimit
from adpsgd_node.trainer.data.whole_drawing import WholeDrawing
from adpsgd_node.trainer.drivers.framework import TrainerDriver
from adpsgd_node.trainer.dry.iterations import ITERATIONS
from adpsgd_node.trainer.iteration_scheduler import WHOLE_STEP, IterationScheduler, Plan
from adpsgd_node.trainer.loop import Loop
from adpsgd_node.trainer.weighted_backward import UNWEIGHTED


class PacedCount:
    """Paces one Trainer. Each `count` is its number of completed steps. All ranks make the same calls."""

    def __init__(self, loop: Loop, limit: ScriptLimit) -> None:
        """Create it after `follow_loader`, and before the Trainer's first pass."""
        self.head_start = 0
        """Steps by which the count is ahead of the run's, as after a checkpoint of another run, or a larger batch."""
        self._loop = loop
        self.limit = limit
        self._scheduler = IterationScheduler(loop, scale=1.0)
        self._plan = WHOLE_STEP
        self._drawing: WholeDrawing | None = None
        self._uncounted = 0
        """If only backward passes are shared: the samples of the present step that its pass has not counted yet."""

    def follow(self, count: Callable[[], int]) -> None:
        """Let the node read the Trainer's count, by which it names the agreement before an evaluation or a save."""
        assert isinstance(self._loop.driver, TrainerDriver), "the callback has set it"
        self._loop.driver.read_position = lambda: self.position(count())

    def close(self) -> None:
        """Free what dry steps would repeat, as the Trainer has ended."""
        ITERATIONS.stop()

    # Counts and positions

    def position(self, count: int) -> int:
        """Return the samples that one machine has trained at a count."""
        return self._loop.steps.samples_at(max(0, count - self.head_start), 1.0)

    def run_count(self) -> int:
        """Return the count of a Trainer that is level with the run."""
        run = self._loop.run()
        return self.head_start + self._loop.steps.steps_at(run.progress - run.pending_extra, 1.0)

    def last_count(self) -> int:
        """Return the count at the end of the training, which may change with the run's target; 0 if it has no end."""
        end = self.limit.end()
        return end and self.head_start + self._loop.steps.steps_at(end - 1, 1.0) + 1

    def before_first_unseen(self, count: int) -> int | None:
        """Return the count before that of the first later model that only peers have kept; None without one.

        A Trainer that catches up evaluates from there on, and gets these models. Only rank 0 knows that count.
        """
        uses = self._scheduler.uses
        position = 0 if uses is None else uses.first_unseen(self.position(count))
        return self.head_start + self._loop.steps.steps_at(position, 1.0) - 1 if position else None

    def step_counted(self) -> None:
        """Note that the count has risen, before the Trainer's callbacks see it."""
        if self._scheduler.uses is not None and not self._loop.steps.detached:
            self._scheduler.uses.after_step()

    def is_over(self, count: int) -> bool:
        """Return whether the Trainer is at its last count, or level with a run that has ended before its target."""
        last, run = self.last_count(), self._loop.run()
        has_ended_early = run.ended and not 0 < run.target <= run.progress
        return 0 < last <= count or (has_ended_early and count >= self.run_count())

    def schedule(self, count: int) -> RunSteps:
        """Return the position and the length that a schedule has at a count, in the steps that the script means."""
        run = self.limit.run_steps()
        return RunSteps(self._loop.steps.steps_at(self.position(count)), run.length if run else 0)

    # Steps

    def begin_step(self, count: int, *, end: int, can_repeat: bool, micro_batches: int) -> Plan:
        """Plan the step after `count` steps, and prepare the node for the step's batches.

        end: the count at the end of the present epoch; 0 if there is none.
        can_repeat: whether the step may be dry. An epoch's first step must not, as it begins the epoch's pass.
        micro_batches: those of this step, which may be short; 0 if the step must not be divided.
        """
        loop, position = self._loop, self.position(count)
        if UNWEIGHTED and loop.division.whole:
            loop.division.decline(UNWEIGHTED.pop())
        plan = self._plan = self._scheduler.plan_step(
            max(0, count - self.head_start),
            position,
            end=end and self.position(end),
            can_repeat=can_repeat,
            may_divide=micro_batches == loop.division.whole,
        )
        self._scheduler.begin_step(plan)
        if loop.way.is_backward_only:
            real_share = sum(map(bool, plan.weights)) / len(plan.weights) if plan.weights else 1
            self._uncounted = round(real_share * (self.position(count + 1) - position))
        elif self.makes_further_steps:
            loop.steps.least = 0
        return plan

    def begin_iteration(self, weight: float) -> None:
        """Begin a micro-batch of the present step. Its weight is 0 if it is dry."""
        if not weight:
            self._loop.data.between_batches()
        if ITERATIONS.is_on:
            self._scheduler.begin_iteration(self._plan, weight)

    def count_true_batch(self) -> None:
        """Count the loaded batch of a real iteration, if only backward passes are shared.

        A step's first real batch stands for all its samples.
        """
        if isinstance(drawing := self._loop.data.latest_drawing, WholeDrawing):
            if self._drawing not in (None, drawing):
                self._loop.passes.leave(self._drawing.this)
            samples, self._uncounted, self._drawing = self._uncounted, 0, drawing
            drawing.count(samples)

    @property
    def remembers(self) -> bool:
        """Whether a dry iteration may follow the present one, which must then keep its batch."""
        return self._scheduler.remembers or bool(self._plan.weights)

    @property
    def makes_further_steps(self) -> bool:
        """Whether this node's samples count less, as its batch is above the reference. A pass is then no epoch."""
        return self._loop.steps.least_weight < 1

    def end_step(self, count: int) -> bool:
        """End a step before the script's callbacks see it. Return whether it counts, so that `count` is reached."""
        if ITERATIONS.is_on:  # or else a callback has detached the node
            ITERATIONS.pause()
        loop = self._loop
        if not self.makes_further_steps or loop.steps.no_op or (run := loop.run()).ended:
            return True
        position, size = self.position(count), loop.epoch_samples
        # The step that the run is in may count already, unless it would end an epoch or the training.
        is_last = 0 < run.target <= position or (size > 0 and not position % size)
        return count <= self.run_count() + (not is_last)

    # Passes

    def skip_to(self, epoch: int) -> None:
        """Note that the Trainer is about to go on to an epoch without any step. The script's files are kept."""
        assert isinstance(self._loop.driver, TrainerDriver), "the callback has set it"
        self._loop.driver.epoch = epoch
        if self._loop.memory.is_watching:
            self._loop.memory.before_step(trains=False, skips=True)

    def end_pass(self) -> None:
        """End the training pass as the count has reached its epoch's end. The nodes may agree on their model here."""
        passes = self._loop.passes
        if (this := passes.current) is not None and not this.closed:
            passes.finish()  # puts back the batch that a wrapper of the loader has read ahead
            self._loop.data.end_pass(this)
