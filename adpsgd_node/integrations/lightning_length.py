"""Replace Lightning's `max_steps` and `max_epochs` with the length of the run.

Lightning uses these limits to end the training and to size progress bars, and modules build their learning-rate
schedules from them. On a node, schedules need the steps of the whole run, while progress bars need only this node's
part. So the limits usually show this node's part, and the run's length while schedules are built.
"""

from __future__ import annotations

import contextlib
import functools
import math
from collections.abc import Callable, Iterator
from typing import Any

from adpsgd_node.integrations.common import OwnSteps, ScriptLimit, follow_fraction
from adpsgd_node.integrations.lightning_package import package_of
from adpsgd_node.system.library_names import lacking_behind
from adpsgd_node.trainer.node import Node, loop_of
from adpsgd_node.trainer.rate.schedule import RunSteps, catch_up, fit_length, follow, has_own_factors, run_steps
from adpsgd_node.trainer.reporting.warning import warn

__all__ = ["RunLength"]


class RunLength:
    """Makes a Trainer's schedules and progress bars use the run's length."""

    def __init__(self, trainer: Any, node: Node, step_samples: int, dataset_size: int | None) -> None:
        """Read the Trainer's limits, and make them the run's target unless an option of the node gives a target.

        If the Trainer has resumed from a checkpoint, a new run begins at its step.

        step_samples: the samples in a full step of this node.
        dataset_size: the samples in an epoch of the loader; None if not known.
        """
        self.head_start = 0
        """See `StepCount.head_start`."""
        self._trainer = trainer
        self._node = node
        self._loop = loop_of(node)
        self._dataset_size = dataset_size
        """Samples in one of the Trainer's epochs, which `limit_train_batches` may shorten; None if not known."""
        if dataset_size and self._loop.passes.shape is not None and trainer.num_training_batches < math.inf:
            epoch_steps = math.ceil(trainer.num_training_batches / trainer.accumulate_grad_batches)
            self._dataset_size = min(dataset_size, self._loop.steps.samples_at(epoch_steps, 1.0))
        loop = trainer.fit_loop
        self._most_steps, self._most_epochs = loop.epoch_loop.max_steps, loop.max_epochs
        """The user's `max_steps` and `max_epochs`, at which Lightning ends even before the run; -1 means no limit."""
        self._least = loop.epoch_loop.min_steps, loop.min_epochs
        """The user's `min_steps` and `min_epochs`."""
        steps = trainer.estimated_stepping_batches
        # With a larger batch than the reference, `max_steps` may end the run sooner than the Trainer's epochs do.
        by_steps = steps == self._most_steps or 0 < self._most_steps < steps * self._loop.steps.ratio
        steps = self._most_steps if by_steps else steps
        self._step_ends: list[int] | None = None
        """Lightning's `global_step` after each of this node's first steps; None unless `measure_steps` needs it."""
        if by_steps and steps > 0 and not trainer.lightning_module.automatic_optimization:
            self._step_ends = []
        self._first_step = node.step
        known = 0 < steps < math.inf and self._step_ends is None
        setting = f"max_steps={self._most_steps}" if by_steps else f"max_epochs={self._most_epochs}"
        self._limit = self._limit_of(int(steps) if known else 0, setting, by_steps=by_steps)
        # With manual optimization, `global_step` counts the steps of each optimizer.
        automatic = trainer.lightning_module.automatic_optimization
        done = trainer.global_step if automatic else loop.epoch_loop._batches_that_stepped
        self._loop.driver.begin_at(self._loop.steps.samples_at(done))
        self._own_steps = OwnSteps(step_samples, node.step, self._limit.progress())

    @property
    def run_epochs(self) -> int | None:
        """Number of epochs of this training, on all nodes together; None if not known."""
        return epochs.length if (epochs := self._epochs()) else None

    def measure_steps(self) -> None:
        """Find the limit that `max_steps` sets with manual optimization; call this after each batch.

        With manual optimization, Lightning counts the steps of each optimizer, while the node counts one step for a
        round of all. The module decides how many optimizer steps a round has, so their number is measured between the
        node's first two steps.
        """
        ends = self._step_ends
        if ends is not None and self._node.step - self._first_step > len(ends):
            ends.append(self._trainer.global_step)
            if len(ends) == 2:
                made, self._step_ends = self._node.step - self._first_step, None
                if (counted := ends[1] - ends[0]) and made == 2:  # else the module steps past Lightning, or in bursts
                    steps = math.ceil(self._most_steps / counted)
                    self._limit = self._limit_of(steps, f"max_steps={self._most_steps}", by_steps=True)

    def is_over(self) -> bool:
        """Return whether the run has ended or has reached the Trainer's limit, or this node leaves the run."""
        return self._node.should_stop or self._limit.reached

    def stop_if_over(self) -> bool:
        """Stop the Trainer if the run has ended or has reached the Trainer's limit; return whether that is the case."""
        self._limit.warn_if_below_target()
        if over := self.is_over():
            loop = self._trainer.fit_loop
            self._trainer.should_stop = True
            loop.epoch_loop.min_steps, loop.min_epochs = None, 0  # Lightning would make no-op steps up to these
        return over

    def show(self, *, goes_on: bool = False) -> None:
        """Set the Trainer's limits, and so the length of its progress bars, to this node's part of the run.

        Lightning also stops at these limits, so they stay ahead of the current step until the run ends.

        goes_on: whether an epoch has just ended while the run goes on, so that the limit must allow another epoch.
        """
        loop = self._trainer.fit_loop
        left = self._own_steps.left(self._node.step, self._limit.progress())
        if left is None:
            return
        if self._most_steps > 0:
            ahead = max(left, 2) * len(self._trainer.optimizers)  # Lightning counts the steps of each
            limit = self._limit.own_steps(self._most_steps) + self.head_start * len(self._trainer.optimizers)
            loop.epoch_loop.max_steps = min(limit, loop.epoch_loop.global_step + ahead)
        if self._most_epochs > 0 and (epochs := self._epochs()):
            loop.max_epochs = min(self._most_epochs, max(epochs.length, self._trainer.current_epoch + 1 + goes_on))

    def give_back(self) -> None:
        """Restore the user's own limits."""
        loop = self._trainer.fit_loop
        loop.epoch_loop.max_steps, loop.max_epochs = self._most_steps, self._most_epochs
        loop.epoch_loop.min_steps, loop.min_epochs = self._least

    def follow_schedules(self) -> None:
        """Make each learning-rate schedule count the run's steps or epochs, and rebuild it for the run's length."""
        configs = self._trainer.lr_scheduler_configs
        if not configs:
            return
        automatic = self._trainer.lightning_module.automatic_optimization
        if not automatic and not self._limit.is_cut_short:
            return  # they keep their length, and follow the run by the module's calls, as those of a plain loop do
        written_for = self._trainer.estimated_stepping_batches
        can_be_made = self._rebuild_schedules() is not None  # whether new schedules can be created for another length
        for position, config in enumerate(configs):
            by_epoch = config.interval == "epoch"
            if (by_epoch and self._dataset_size is None) or config.reduce_on_plateau:  # a stream may have no epochs
                continue
            count = functools.partial(_every, self._epochs if by_epoch else self._steps, config.frequency)
            run = count if automatic else self._count_by_first_call()
            if can_be_made or not has_own_factors(config.scheduler):
                follow(config.scheduler, run, functools.partial(self._fit, position))  # rebuilt for the run's length
            elif 0 < (steps := written_for if config.interval == "step" else self._most_epochs) < math.inf:
                setting = f"Trainer(max_{config.interval}s={{}})"
                follow_fraction(config.scheduler, self._limit.progress, int(steps), run(), setting)

    def catch_up(self) -> None:
        """Advance the schedules that count epochs, as the run may complete several during one epoch of this Trainer."""
        for config in self._trainer.lr_scheduler_configs:
            if config.interval == "epoch" and self._trainer.lightning_module.automatic_optimization:
                catch_up(config.scheduler)

    def _limit_of(self, steps: int, setting: str, *, by_steps: bool) -> ScriptLimit:
        most_samples = max(0, self._most_epochs) * (self._dataset_size or 0)
        return ScriptLimit(self._loop, steps, setting, by_steps=by_steps, most_samples=most_samples)

    def _count_by_first_call(self) -> Callable[[], RunSteps | None]:
        """Return a function that gives the run's progress and length, for a module that steps its schedule itself.

        The function counts epochs if the module first steps the schedule between two passes over the loader, and steps
        otherwise. It returns None until the node has made a step.
        """
        begun = self._node.step
        unit: list[Callable[[], RunSteps | None]] = []

        def count() -> RunSteps | None:
            if not unit and self._node.step > begun:
                unit.append(self._steps if self._loop.passes.in_pass or not self._dataset_size else self._epochs)
            return unit[0]() if unit else None

        return count

    def _steps(self) -> RunSteps | None:
        return self._limit.run_steps()

    def _epochs(self) -> RunSteps | None:
        return run_steps(self._limit.progress(), self._dataset_size) if self._dataset_size else None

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
        if steps := self._steps():
            loop.epoch_loop.max_steps = steps.length
        # `estimated_stepping_batches` would count the fewer steps that a batch above the reference has in these epochs.
        if (epochs := self._epochs()) and (self._loop.steps.scale <= 1 or self._most_epochs > 0):
            loop.max_epochs = epochs.length
        try:
            yield
        finally:
            loop.epoch_loop.max_steps, loop.max_epochs = shown


def _every(count: Callable[[], RunSteps | None], frequency: int) -> RunSteps | None:
    """Return the run's progress and length for a schedule that is stepped only every `frequency` steps or epochs."""
    run = count()
    return None if run is None else RunSteps(run.done // frequency, math.ceil(run.length / frequency))


def _tie(scheduler: Any, optimizer: Any) -> None:
    """Attach a scheduler, and the schedulers inside it, to this optimizer."""
    scheduler.optimizer = optimizer
    for inner in getattr(scheduler, "_schedulers", ()):
        _tie(inner, optimizer)
