"""Make a Trainer of Lightning go through all steps of one machine. The steps that other nodes train are dry.

Two moments of each iteration matter. Before the fetcher returns a batch, the iteration is planned. After the module's
optimization, and before any callback, the step is counted, and the epoch's pass or the node may end.

A Trainer that starts behind the run *catches up*: it jumps to the last step of each trained epoch, so that the script's
hooks and schedulers see every epoch, and then to the run's step. A module that steps its own optimizers, or fetches its
own batches, cannot jump, and catches up by dry iterations.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from adpsgd_node.integrations.lightning_batches import FitBatches
from adpsgd_node.integrations.lightning_ddp import open_wrapper
from adpsgd_node.integrations.lightning_division import offer_division
from adpsgd_node.integrations.lightning_length import RunLength
from adpsgd_node.integrations.lightning_memory import FitMemory
from adpsgd_node.integrations.lightning_package import package_of
from adpsgd_node.integrations.lightning_replay import Replay
from adpsgd_node.system.patches import Patch
from adpsgd_node.trainer.drivers.framework import TrainerDriver
from adpsgd_node.trainer.dry.iterations import ITERATIONS
from adpsgd_node.trainer.iteration_scheduler import WHOLE_STEP, Plan
from adpsgd_node.trainer.loader import NO_BATCH
from adpsgd_node.trainer.loop import Loop
from adpsgd_node.trainer.rate.override import give_back_type, override, plain_type


@dataclass(slots=True, kw_only=True)
class _Step:
    """The plan of one step."""

    plan: Plan = WHOLE_STEP
    count: int = 0
    """The count before the step."""
    first: int = 0
    end: float = 0
    """The index of its first batch, and that after its last; infinite if the module decides when it steps."""
    rounds: int = -1
    """The rounds of optimizer steps before it."""
    is_taken_back: bool = False
    """Whether it has ended, but does not count, and is made again; see `PacedCount.makes_further_steps`."""


class FitPace:
    """Paces one Trainer. All its ranks make the same calls."""

    def __init__(
        self, trainer: Any, loop: Loop, length: RunLength, memory: FitMemory, finish: Callable[[Any], None]
    ) -> None:
        """Take over the Trainer's loops until `close`.

        finish: gets the outputs of a step after which the node trains no more, before that step's callbacks.
        """
        self.replay = Replay(trainer, has_metrics=bool(memory.metrics))
        self.is_over = False
        """Whether the Trainer has made its last step."""
        self.is_on = True
        """False in an epoch that does not belong to the run, and runs as under plain Python."""
        self._trainer, self._loop, self._length, self._memory, self._finish = trainer, loop, length, memory, finish
        self._progress, self._paced = length.progress, length.paced
        fetcher = package_of(trainer).loops.fetchers._DataLoaderIterDataFetcher
        self._fetches_itself = isinstance(trainer.fit_loop._data_fetcher, fetcher)
        offer_division(trainer, loop, fetches_itself=self._fetches_itself)
        self._step = _Step()
        self._weight = 1.0
        """The weight of the present iteration; 0 if it is dry."""
        self._checked_batches = -1
        """The total of batches at the latest validation, which a step that is made again must not repeat."""
        # These are positions in samples, as the size of a step may change.
        self._caught_up_at = self._paced.position(memory.resumed.first_count(self._progress.count))
        self._paced.follow(lambda: self._progress.count)
        self._repeats_until = memory.stored_position
        self._is_behind = True
        """Whether the Trainer may still be before one of them."""
        loop.driver.asks_to_stop = True  # the Trainer ends with the run, and only `finish` finishes the node
        self.batches = FitBatches(trainer, loop, self._next_batch)
        self._overridden = self._override_loops()

    def read_new_loaders(self) -> None:
        self.batches = FitBatches(self._trainer, self._loop, self._next_batch)

    def close(self) -> None:
        """Give the Trainer its own loops back; may be called again."""
        self.replay.switch(is_on=False)
        while self._overridden:
            give_back_type(self._overridden.pop())
        self._paced.close()

    def _override_loops(self) -> list[Any]:
        trainer = self._trainer
        fit_loop, epoch_loop = trainer.fit_loop, trainer.fit_loop.epoch_loop
        is_automatic = self._progress.is_automatic
        optimization = epoch_loop.automatic_optimization if is_automatic else epoch_loop.manual_optimization
        plain = plain_type(epoch_loop)

        def on_advance_start(_: Any) -> None:
            self._note_step_start()
            plain_type(fit_loop).on_advance_start(fit_loop)

        def run(_: Any, *args: Any) -> Any:
            if self._fetches_itself and self.is_on:
                self._plan_batch()
                self._begin_iteration()
            outputs = plain_type(optimization).run(optimization, *args)
            if self.is_on:
                self._end_iteration(outputs)
            return outputs

        override(fit_loop, Patch.PACED_FIT, on_advance_start=on_advance_start)
        override(optimization, Patch.PACED_FIT, run=run)
        override(
            epoch_loop,
            Patch.PACED_FIT,
            _should_accumulate=lambda one: self._step.is_taken_back or plain._should_accumulate(one),
            _should_check_val_fx=lambda one, fetcher: self._validates(is_due=plain._should_check_val_fx(one, fetcher)),
            # A plateau scheduler must count the calls of replayed steps, for which it takes over the run's cuts.
            _get_monitor_value=lambda one, key: math.nan if self.replay.is_on else plain._get_monitor_value(one, key),
        )
        open_wrapper(trainer.strategy._forward_redirection)
        return [fit_loop, epoch_loop, optimization, trainer.strategy._forward_redirection]

    # Before an iteration

    def _next_batch(self) -> Any:
        """Return the batch of the iteration that begins, or raise `StopIteration` at the end of a stream."""
        if not self.is_on:
            if (batch := self.batches.real(remembers=False)) is NO_BATCH:
                raise StopIteration
            return batch
        if not self._fetches_itself:
            self._plan_batch()
        was_dry = not self._weight
        if self._loop.way.is_backward_only:
            if (batch := self.batches.real(remembers=False)) is NO_BATCH:
                raise StopIteration
            if not was_dry:
                self._paced.count_true_batch()
        elif (batch := NO_BATCH if was_dry else self.batches.real(remembers=self._paced.remembers)) is NO_BATCH:
            if not was_dry and (not self.batches.can_copy or (self._ends_with_stream(0) and self._is_alone())):
                raise StopIteration
            batch, self._weight = self.batches.copy(), 0.0
        if self._progress.length == math.inf and self._ends_with_stream(1):
            self._trainer.fit_loop._data_fetcher.done = True
        if not self._fetches_itself or not (self._weight or was_dry):
            self._begin_iteration()
        return batch

    def _ends_with_stream(self, steps: int) -> bool:
        """Return whether a stream has ended, and so many more steps make the Trainer level with the run."""
        has_ended = self.batches.has_ended and self._loop.passes.shape is None
        is_level = self._loop.way.is_backward_only or self._progress.count + steps >= self._paced.run_count()
        return has_ended and is_level

    def _is_alone(self) -> bool:
        """Return whether no other node can have the rows that a stream lacks of its length."""
        return self._loop.nodes() == 1 or self._progress.length == math.inf

    def _plan_batch(self) -> None:
        """Decide whether the next iteration is dry."""
        _pause()
        progress = self._progress
        progress.update()
        if self._begins_step():
            self._step = _Step()
            self._note_step_start()
            self._loop.data.between_batches()
            self._catch_up()
            self._step = self._plan_step()
        self._weight = self._step.plan.weight(progress.index - self._step.first)

    def _begins_step(self) -> bool:
        step, index = self._step, self._progress.index
        if self._progress.is_automatic:
            return step.is_taken_back or not step.first < index < step.end
        # A module may leave a copy out for the same reason as the real batch, so the plan must not wait for its step.
        return not index or self._rounds() != step.rounds or not ITERATIONS.step_has_begun

    def _rounds(self) -> int:
        assert isinstance(self._loop.driver, TrainerDriver), "the callback has set it"
        return self._loop.driver.rounds

    def _note_step_start(self) -> None:
        """Note that the Trainer has been through all that follows its last step, and whether it replays the next."""
        self._memory.been_through(self._progress.count)
        if self._is_behind:
            position = self._paced.position(self._progress.count)
            self._is_behind = position <= max(self._caught_up_at, self._repeats_until)
            if position < max(self._caught_up_at, self._repeats_until) or self._resumes_validation(position):
                self.replay.switch(is_on=True)
                return
        self.replay.end_after_step()

    def _resumes_validation(self, position: int) -> bool:
        """Return whether an earlier start has logged and saved in the step at a position, but not validated."""
        return self._memory.was_validating and position == self._repeats_until >= self._caught_up_at

    def _catch_up(self) -> None:
        """Jump to the step at which the Trainer has caught up, but not beyond the last step of the epoch."""
        progress, loop = self._progress, self._loop
        if not (self._is_behind and progress.is_automatic) or self._fetches_itself or loop.way.is_backward_only:
            return
        accumulation = self._trainer.accumulate_grad_batches
        goal = self._paced.head_start + loop.steps.steps_at(self._caught_up_at, 1.0)
        batches = min((goal - progress.count) * progress.step_batches, progress.length - progress.index - 1)
        if (steps := int(batches // accumulation)) < 1 or progress.index % accumulation:
            return
        if progress.batches_to_validation <= steps * accumulation:
            self.replay.miss_validation()
        if any(config.reduce_on_plateau and config.interval == "step" for config in self._trainer.lr_scheduler_configs):
            loop.rates.before_own_step(first_of_pass=False, skipping=True)
        progress.skip_steps(steps)
        self._note_step_start()

    def _plan_step(self) -> _Step:
        progress, batches, division = self._progress, self.batches, self._loop.division
        first, whole = progress.index, int(self._trainer.accumulate_grad_batches)
        if division.whole not in (0, whole):
            division.decline("the script changes accumulate_grad_batches while it trains")
        end = min(progress.length, first - first % whole + whole) if progress.is_automatic else math.inf
        plan = self._paced.begin_step(
            progress.count,
            end=progress.epoch_end if self._has_whole_epochs else 0,
            can_repeat=batches.can_repeat,
            micro_batches=int(end - first) if progress.is_automatic and batches.can_copy else 0,
        )
        return _Step(plan=plan, count=progress.count, first=first, end=end, rounds=self._rounds())

    @property
    def _has_whole_epochs(self) -> bool:
        """Whether each epoch of the Trainer is one pass over the data set, unlike with `limit_train_batches`."""
        shape = self._loop.passes.shape
        return shape is not None and self._progress.length == shape.length

    def _begin_iteration(self) -> None:
        self._paced.begin_iteration(self._weight)
        if self._weight:
            ITERATIONS.expect_backward()

    # After an iteration

    def _end_iteration(self, outputs: Any) -> None:
        _pause()
        trainer, progress, step = self._trainer, self._progress, self._step
        if not progress.is_automatic:
            has_stepped = self._rounds() != step.rounds
        elif has_stepped := not trainer.fit_loop._should_accumulate():
            step.end = progress.index  # a stream may have ended before
        ends_epoch = trainer.fit_loop._data_fetcher.done
        if not (has_stepped or ends_epoch):
            return
        progress.update()
        has_samples = self.batches.left > 0 and not self.batches.has_ended
        is_usual = progress.is_automatic and not self._fetches_itself and self._rounds() != step.rounds
        if is_usual and has_samples and not self._paced.end_step(progress.count):
            step.is_taken_back = True
            progress.take_back_step(progress.index - step.first)
            return
        self._length.after_step()
        this = self._loop.passes.current
        if ends_epoch and self._has_whole_epochs and this is not None and not self._loop.steps.detached:
            self._loop.data.end_pass(this)  # the nodes may agree on their model here
        self._end_if_over(outputs, ends_epoch=ends_epoch)
        self._paced.step_counted()

    def _end_if_over(self, outputs: Any, *, ends_epoch: bool) -> None:
        loop = self._loop
        if loop.is_leaving:
            return
        self.is_over = self._length.stop_if_over(ends_epoch=ends_epoch)
        if self.is_over and loop.steps.made:  # the final model is new, whatever the step's number is
            self.replay.switch(is_on=False)
        # The other nodes must not wait for the dry steps and the validations that this Trainer has left.
        if self.is_over or (not self.replay.is_on and loop.epoch_ends.may_finish()):
            self._finish(outputs)

    def _validates(self, *, is_due: bool) -> bool:
        """Return whether the Trainer validates after the present batch. is_due: whether Lightning would."""
        step, progress = self._step, self._progress
        if not self.is_on or step.rounds < 0:  # a Trainer that resumes asks before its first batch
            return is_due
        if step.is_taken_back or progress.total <= self._checked_batches:
            return False
        if is_due and self._is_behind and self._resumes_validation(self._paced.position(step.count)):
            self.replay.switch(is_on=False)
        if validates := self.replay.validates(is_due=is_due):
            self._checked_batches = progress.total
        return validates


def _pause() -> None:
    """End the present iteration, so that what the callbacks call is computed."""
    if ITERATIONS.is_on:  # or else a callback has detached the node
        ITERATIONS.pause()
