"""Find where a Trainer of Lightning ends, and fit its limits and schedules to a run of another length.

Usually the run is as long as the Trainer's own `max_steps` or `max_epochs`, and nothing is changed. But an option may
give the run a lower target, and with a batch other than the run's reference batch, `max_steps` means other steps. The
limits then show the run's length, and the module's learning-rate schedules are built again for that length.
"""

from __future__ import annotations

import contextlib
import functools
import math
from collections.abc import Callable, Iterator
from typing import Any

from adpsgd_node.integrations.common import ScriptLimit, stretch_schedule
from adpsgd_node.integrations.lightning_package import package_of
from adpsgd_node.integrations.lightning_progress import FitProgress
from adpsgd_node.integrations.paced_count import PacedCount
from adpsgd_node.system.library_names import lacking_behind
from adpsgd_node.trainer.loop import Loop
from adpsgd_node.trainer.rate.schedule import RunSteps, fit_length, follow, has_own_factors
from adpsgd_node.trainer.reporting.warning import warn

__all__ = ["RunLength"]


class RunLength:
    """The length of one Trainer's training."""

    def __init__(self, trainer: Any, loop: Loop) -> None:
        """Read the Trainer's limits, and make them the run's target unless an option of the node gives a target.

        If the Trainer has resumed from a checkpoint, a new run begins at its step.
        """
        self.progress = FitProgress(trainer, loop)
        self._trainer = trainer
        self._loop = loop
        fit_loop = trainer.fit_loop
        self._most_steps, self._most_epochs = fit_loop.epoch_loop.max_steps, fit_loop.max_epochs
        """The user's `max_steps` and `max_epochs`, at which Lightning ends even before the run; -1 means no limit."""
        self._least = fit_loop.epoch_loop.min_steps, fit_loop.min_epochs
        """The user's `min_steps` and `min_epochs`."""
        steps = self._written_for = trainer.estimated_stepping_batches
        # With a larger batch than the reference, `max_steps` may end the run sooner than the Trainer's epochs do.
        self._by_steps = steps == self._most_steps or 0 < self._most_steps < steps * loop.steps.ratio
        steps = self._most_steps if self._by_steps else steps
        self._step_ends: list[tuple[int, int]] | None = None
        """Lightning's `global_step` and batches after the first steps; None unless `_measure_steps` needs them."""
        if self._by_steps and steps > 0 and not self.progress.is_automatic:
            self._step_ends = []
        is_known = 0 < steps < math.inf and self._step_ends is None
        self.paced = PacedCount(loop, self._limit_of(int(steps) if is_known else 0))
        self._is_of_run = loop.driver.begin_at(loop.steps.samples_at(self.progress.count)) or not self.progress.count
        """False if the Trainer has resumed from a checkpoint, and the run counts its steps from there."""
        self._added_steps = 0
        self._follows_schedules = False
        self._first_epoch_steps = self.progress.epoch_steps
        self._has_other_epochs = False
        """Whether an epoch has had more or fewer steps than the first, so that the count is not `global_step`."""

    def begin(self) -> None:
        """Prepare the count, the limits and the schedules, once `paced` has the head start of an earlier start."""
        paced, progress = self.paced, self.progress
        if self._is_of_run:
            self._added_steps = paced.head_start
            progress.add_head_start(paced.head_start)
        else:
            paced.head_start += max(0, progress.count - paced.run_count())
        # The schedules begin at their initial rates, and not at those of the node's checkpoint.
        self._loop.rates.begin(replays=True)
        self._fit_to_run()

    @property
    def run_epochs(self) -> int | None:
        """Number of epochs of this training, on all nodes together; None if not known."""
        return self._epochs().length or None

    def follow_new_loaders(self) -> None:
        """Move the position at which `max_steps` ends the training, if the epoch that begins has another length."""
        progress = self.progress
        self._has_other_epochs |= progress.epoch_steps != self._first_epoch_steps
        if self._has_other_epochs and self._by_steps and progress.is_automatic and progress.epoch_steps:
            steps_left = self._most_steps + self._added_steps - self._trainer.global_step
            self.paced.limit = self._limit_of(self._trainer.current_epoch * progress.epoch_steps + steps_left)

    def after_step(self) -> None:
        """Fit the limits and the schedules to the run, whose target and reference batch may change at any time."""
        if self._step_ends is not None:
            self._measure_steps(self._step_ends)
        self._fit_to_run()

    def _fit_to_run(self) -> None:
        limit, fit_loop = self.paced.limit, self._trainer.fit_loop
        limit.warn_if_below_target()
        # While the limit is measured, a target may come from the same limit on another node.
        is_other = self._loop.steps.scale != 1 or (limit.is_cut_short and self._step_ends is None)
        if is_other and not self._follows_schedules:
            self._follows_schedules = True
            self._follow_schedules()
        if self._by_steps and self._most_steps > 0:
            most = limit.own_steps(self._most_steps) + self._added_steps * len(self._trainer.optimizers)
            last = self.paced.last_count() if self.progress.is_automatic and not self._has_other_epochs else 0
            fit_loop.epoch_loop.max_steps = min(most, last or most)
        if self._follows_schedules and self._most_epochs > 0 and (epochs := self.run_epochs):
            is_last = self.paced.is_over(self.progress.count)
            least = self._trainer.current_epoch + 1 + (self._trainer.is_last_batch and not is_last)
            fit_loop.max_epochs = min(self._most_epochs, max(epochs, least))

    def stop_if_over(self, *, ends_epoch: bool) -> bool:
        """Return whether the step that has ended is the last one, and stop a Trainer that would go on."""
        trainer = self._trainer
        is_at_own_limit = 0 < self._most_steps <= trainer.global_step >= trainer.max_steps
        if is_at_own_limit or (ends_epoch and 0 < self._most_epochs <= trainer.current_epoch + 1):
            return True
        # A module's own steps cannot be made again, so a batch above the reference lets its count get ahead of the run.
        may_be_ahead = not self.progress.is_automatic and self._loop.steps.least_weight < 1
        if not self.paced.is_over(self.progress.count) or (may_be_ahead and not self._loop.run().ended):
            return False
        trainer.should_stop = True  # which also makes Lightning validate
        trainer.fit_loop.epoch_loop.min_steps, trainer.fit_loop.min_epochs = None, 0
        return True

    def give_back(self) -> None:
        """Restore the user's own limits."""
        fit_loop = self._trainer.fit_loop
        fit_loop.epoch_loop.max_steps, fit_loop.max_epochs = self._most_steps, self._most_epochs
        fit_loop.epoch_loop.min_steps, fit_loop.min_epochs = self._least

    def _limit_of(self, steps: int) -> ScriptLimit:
        setting = f"max_steps={self._most_steps}" if self._by_steps else f"max_epochs={self._most_epochs}"
        most_samples = self._loop.steps.samples_at(max(0, self._most_epochs) * self.progress.epoch_steps, 1.0)
        return ScriptLimit(self._loop, steps, setting, by_steps=self._by_steps, most_samples=most_samples)

    def _measure_steps(self, ends: list[tuple[int, int]]) -> None:
        """Find the limit that `max_steps` sets with manual optimization.

        Lightning then counts the steps of each optimizer, while the node counts one step for a round of all. The module
        decides how many optimizer steps and batches a round has, so these are measured in its second round.
        """
        ends.append((self._trainer.global_step, self.progress.total))
        if len(ends) < 2:
            return
        self._step_ends = None
        (first_step, first_batch), (second_step, second_batch) = ends
        if second_step > first_step:  # else the module steps past Lightning
            batches = math.ceil(self._most_steps / (second_step - first_step)) * (second_batch - first_batch)
            self.paced.limit = self._limit_of(math.ceil(batches / self.progress.step_batches))

    # Schedules

    def _follow_schedules(self) -> None:
        """Rebuild each schedule for the run's length, and let it count the steps that the script means."""
        configs = self._trainer.lr_scheduler_configs
        can_be_made = bool(configs) and self._rebuild_schedules() is not None
        for position, config in enumerate(configs):
            by_epoch = config.interval == "epoch"
            if (by_epoch and not self.progress.epoch_steps) or config.reduce_on_plateau:  # a stream may have no epochs
                continue
            count = functools.partial(_every, self._epochs if by_epoch else self._steps, config.frequency)
            where = count if self.progress.is_automatic else self._count_by_first_call()
            if can_be_made or not has_own_factors(config.scheduler):
                follow(config.scheduler, where, functools.partial(self._fit, position))
            elif 0 < (steps := self._most_epochs if by_epoch else self._written_for) < math.inf:
                stretch_schedule(config.scheduler, count, int(steps), f"Trainer(max_{config.interval}s={{}})")

    def _count_by_first_call(self) -> Callable[[], RunSteps | None]:
        """Return a function that gives the position and the length of a schedule that the module steps itself.

        The function counts epochs if the module first steps the schedule at an epoch's end, and steps otherwise. It
        returns None until the module has had a further batch.
        """
        begun = self.progress.total
        unit: list[Callable[[], RunSteps]] = []

        def count() -> RunSteps | None:
            if self.progress.total == begun:
                return None
            if not unit:
                unit.append(self._epochs if self._trainer.is_last_batch and self.progress.epoch_steps else self._steps)
            self.progress.update()
            return unit[0]()

        return count

    def _steps(self) -> RunSteps:
        return self.paced.schedule(self.progress.count)

    def _epochs(self) -> RunSteps:
        """Return the Trainer's complete epochs, and those of the training; both are 0 if they are not known."""
        paced, steps = self.paced, self.progress.epoch_steps
        if not steps:
            return RunSteps(0, 0)
        last = max(0, paced.last_count() - self._added_steps)
        return RunSteps((self.progress.count - self._added_steps) // steps, math.ceil(last / steps))

    def _fit(self, position: int, scheduler: Any, steps: int) -> None:
        """Replace a schedule's settings by those of a schedule built for the run's length; the caller sets its step.

        position: the schedule's index in the Trainer's `lr_scheduler_configs`.
        """
        configs = self._rebuild_schedules()
        if configs is None:
            fit_length(scheduler, steps)
            return
        made = configs[position].scheduler
        groups = scheduler.optimizer.param_groups, made.optimizer.param_groups
        if len(groups[0]) != len(groups[1]):  # a callback has added groups, to unfreeze layers: keep the schedule
            return
        for ours, new in zip(*groups, strict=True):
            ours.update({name: value for name, value in new.items() if name != "params"})
        vars(scheduler).update({name: value for name, value in vars(made).items() if name != "optimizer"})
        _tie(scheduler, scheduler.optimizer)

    def _rebuild_schedules(self) -> list[Any] | None:
        """Build the module's schedules again for the run's length; None if `configure_optimizers` fails."""
        module = self._trainer.lightning_module
        before = dict(vars(module))  # the method may store its new, unused optimizers in the module
        try:
            with self._as_long_as_the_run():
                _, configs = package_of(self._trainer).core.optimizer._init_optimizers_and_lr_schedulers(module)
        except Exception as error:  # a user's method may raise anything when called twice
            warn(
                "configure_optimizers() failed when called again to create the learning-rate schedules for the "
                f"length of the run: {lacking_behind(error) or repr(error)}. Training goes on with the schedules of "
                "the first call, stretched to the length of the run"
            )
            return None
        finally:
            vars(module).clear()
            vars(module).update(before)
        return list(configs)

    @contextlib.contextmanager
    def _as_long_as_the_run(self) -> Iterator[None]:
        """Set the Trainer's limits to the length of the run while the block runs."""
        loop = self._trainer.fit_loop
        shown = loop.epoch_loop.max_steps, loop.max_epochs
        if steps := self._steps().length:
            loop.epoch_loop.max_steps = steps
        # `estimated_stepping_batches` would count the fewer steps that a batch above the reference has in these epochs.
        if (epochs := self.run_epochs) and (self._loop.steps.scale <= 1 or self._most_epochs > 0):
            loop.max_epochs = epochs
        try:
            yield
        finally:
            loop.epoch_loop.max_steps, loop.max_epochs = shown


def _every(count: Callable[[], RunSteps], frequency: int) -> RunSteps:
    """Return the position and the length of a schedule that is stepped only every `frequency` steps or epochs."""
    run = count()
    return RunSteps(run.done // frequency, math.ceil(run.length / frequency))


def _tie(scheduler: Any, optimizer: Any) -> None:
    """Attach a scheduler, and the schedulers inside it, to this optimizer."""
    scheduler.optimizer = optimizer
    for inner in getattr(scheduler, "_schedulers", ()):
        _tie(inner, optimizer)
