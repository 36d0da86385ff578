"""Read and move the counters in which Lightning keeps how far a Trainer has come."""

from __future__ import annotations

import math
from typing import Any

from adpsgd_node.integrations.lightning_package import callbacks_of
from adpsgd_node.trainer.loop import Loop


class FitProgress:
    """The place of one Trainer in its training."""

    def __init__(self, trainer: Any, loop: Loop) -> None:
        self._trainer = trainer
        self._loop = loop
        self._epoch_loop = trainer.fit_loop.epoch_loop
        self._accumulation = int(trainer.accumulate_grad_batches)
        self._head_start = 0
        self.is_automatic: bool = trainer.lightning_module.automatic_optimization
        self.count: int = trainer.global_step
        """The steps so far, as `PacedCount` takes them; see `update`."""
        if not self.is_automatic or callbacks_of(trainer, "GradientAccumulationScheduler"):
            batches = self._epoch_loop.batch_progress.total.processed
            self.count = self._count_at(*divmod(batches, self.length)) if 0 < self.length < math.inf else batches

    @property
    def length(self) -> float:
        """The batches in an epoch; infinite for a stream without a length."""
        return float(self._trainer.num_training_batches)

    @property
    def index(self) -> int:
        """The batches of this epoch that have begun."""
        return int(self._epoch_loop.batch_progress.current.ready)

    @property
    def total(self) -> int:
        """The batches of all epochs that have begun."""
        return int(self._epoch_loop.batch_progress.total.ready)

    @property
    def step_batches(self) -> int:
        """The batches by which the run converts between steps and samples."""
        passes = self._loop.passes
        return (passes.shape is not None and passes.step_batches) or self._accumulation

    @property
    def epoch_steps(self) -> int:
        """The steps in an epoch; 0 if they are not known."""
        return math.ceil(self.length / self.step_batches) if self.length < math.inf else 0

    @property
    def epoch_end(self) -> int:
        """The count at the end of the present epoch; 0 if it is not known."""
        return self.epoch_steps and self._head_start + self._count_at(self._trainer.current_epoch + 1, 0)

    @property
    def batches_to_validation(self) -> float:
        """The batches after which `val_check_interval` is next complete."""
        trainer = self._trainer
        interval = trainer.val_check_batch
        if interval in (None, math.inf) or not self._epoch_loop._should_check_val_epoch():
            return math.inf
        return float(interval - (self.total if trainer.check_val_every_n_epoch is None else self.index) % interval)

    def update(self) -> None:
        """Set `count` from the batches that the Trainer has fetched.

        `global_step` would not do: it counts each optimizer of a module, and a callback may change the accumulation.
        """
        trainer = self._trainer
        if self.length < math.inf:
            fetched = trainer.fit_loop._data_fetcher.fetched
            self.count = self._head_start + self._count_at(trainer.current_epoch, fetched)
        else:
            self.count = trainer.global_step if self.is_automatic else self._head_start + self.total

    def add_head_start(self, steps: int) -> None:
        """Go on from a higher number, as an earlier start has made more steps with a smaller batch."""
        self._head_start = steps
        if not self._trainer.ckpt_path:  # a checkpoint has that number
            self.count += steps
            self._move_steps(steps)

    def move_batches(self, batches: int) -> None:
        """Move the index of the batches, forward or back."""
        progress = self._epoch_loop.batch_progress
        _advance(progress.total, batches)
        _advance(progress.current, batches)
        self._trainer.fit_loop._data_fetcher.fetched += batches

    def take_back_step(self, batches: int) -> None:
        """Return to the beginning of the step that has just ended, which has had so many batches."""
        self.move_batches(-batches)
        steps = self._epoch_loop.automatic_optimization.optim_progress.optimizer.step
        _advance(steps.total, -1)
        _advance(steps.current, -1)
        self._epoch_loop.batch_progress.is_last_batch = self._trainer.fit_loop._data_fetcher.done = False
        self.update()

    def skip_steps(self, steps: int) -> None:
        """Go on by whole steps within the epoch, in which only the schedulers are called."""
        trainer = self._trainer
        has_schedule = any(config.interval == "step" for config in trainer.lr_scheduler_configs)
        trainer.optimizers[0]._opt_called = True  # or torch warns that a scheduler steps before its optimizer
        for stretch in [1] * steps if has_schedule else [steps]:
            self.move_batches(stretch * trainer.accumulate_grad_batches)
            self._move_steps(stretch)
            self.update()
            self._epoch_loop.update_lr_schedulers("step", update_plateau_schedulers=False)
            self._epoch_loop.update_lr_schedulers("step", update_plateau_schedulers=True)

    def _move_steps(self, steps: int) -> None:
        epoch_loop = self._epoch_loop
        epoch_loop._batches_that_stepped += steps  # the step of the loggers
        if self.is_automatic:
            _advance(epoch_loop.automatic_optimization.optim_progress.optimizer.step.total, steps)
        else:
            _advance(epoch_loop.manual_optimization.optim_step_progress.total, steps * len(self._trainer.optimizers))

    def _count_at(self, epoch: float, batches: float) -> int:
        steps = self.epoch_steps if batches >= self.length else batches // self.step_batches  # the last may be short
        return int(epoch * self.epoch_steps + steps)


def _advance(tracker: Any, change: int) -> None:
    """Add to all counts of one of Lightning's trackers, such as `ready` and `completed`."""
    counts = vars(tracker)
    for name in counts:
        counts[name] += change
