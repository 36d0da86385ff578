"""Count Lightning's `val_check_interval` in the batches of all nodes, so that each validates as often as one machine.

Lightning compares the interval with its own index of batches. A node that has 16 of an epoch's 32 batches would never
reach an interval of 25.
"""

from __future__ import annotations

import math
import sys
from typing import Any

from adpsgd_node.trainer.loop import Loop

_NOW, _NOT_NOW = 1, sys.maxsize
"""Values of `val_check_batch` of which each index of a batch is a multiple, or none."""


class RunValidation:
    """Decides after each batch whether the Trainer validates.

    An interval begins again with each epoch. With `check_val_every_n_epoch=None`, it goes on through the epochs.
    """

    def __init__(self, trainer: Any, loop: Loop) -> None:
        self._trainer = trainer
        self._loop = loop
        self._own_interval: float | None = None
        """The Trainer's `val_check_batch` while it is replaced."""
        self._has_validated = False
        self._own_batches = 0
        """The batches that this node has trained since the count began."""
        self._origin = 0
        """The value of `_samples_of_others` at the beginning of the count."""
        self._position: int | None = None
        """The batches of all nodes since that beginning; None before this node has trained one."""
        self._is_whole_epoch = False
        """Whether the count is that of an epoch of the run, and so ends at the length of the loader."""
        self.begin_epoch()  # Lightning does not announce an epoch in whose middle it resumes

    def begin_epoch(self) -> None:
        trainer = self._trainer
        if trainer.check_val_every_n_epoch is None:
            return
        self._own_batches = 0
        if self._position is not None:
            self._position = 0
        shape = self._loop.passes.shape
        self._is_whole_epoch = shape is not None and trainer.num_training_batches == shape.length
        if shape is not None and self._is_whole_epoch:  # the others may have begun this epoch earlier
            self._origin = trainer.current_epoch * shape.size - self._loop.steps.samples
        else:  # a stream, or `limit_train_batches`
            self._origin = self._samples_of_others()

    def after_batch(self) -> None:
        """Make the Trainer validate after this batch, or keep it from doing so, until `give_back` is called."""
        trainer = self._trainer
        interval = trainer.val_check_batch
        if interval is None or interval == math.inf:  # by the clock, or at the end of a stream
            return
        ends_epoch = trainer.fit_loop.epoch_loop._num_ready_batches_reached()
        is_once_per_epoch = isinstance(trainer.val_check_interval, float) and trainer.val_check_interval == 1.0
        if is_once_per_epoch or self._loop.skipping:  # in a skipped epoch, `ReplayedEpochs` has the last word
            is_due = ends_epoch
        else:
            is_due = self._advance(interval, ends_epoch=ends_epoch)
        self._own_interval = interval
        trainer.val_check_batch = _NOW if is_due else _NOT_NOW

    def give_back(self) -> None:
        if self._own_interval is not None:
            self._trainer.val_check_batch = self._own_interval
            self._own_interval = None

    def _advance(self, interval: int, *, ends_epoch: bool) -> bool:
        """Count a batch, and return whether the run has completed an interval since this node's last batch."""
        self._own_batches += 1
        position = self._own_batches + self._in_batches(max(0, self._samples_of_others() - self._origin))
        if self._is_whole_epoch:
            length = self._trainer.num_training_batches
            position = length if ends_epoch else min(position, length - 1)
        before = position - 1 if self._position is None else self._position
        self._position = max(before, position)
        # After a late start, a plateau scheduler or a hook needs the metrics that one machine has by the epoch's end.
        lacks_metrics = ends_epoch and position >= interval and not self._has_validated
        is_due = position // interval > before // interval or lacks_metrics
        self._has_validated |= is_due
        return is_due

    def _samples_of_others(self) -> int:
        """Return the run's progress without this start's own samples."""
        return self._loop.run().progress - self._loop.steps.samples

    def _in_batches(self, samples: int) -> int:
        shape = self._loop.passes.shape
        if shape is None:
            return samples * int(self._trainer.accumulate_grad_batches) // self._loop.steps.usual_samples()
        epochs, rest = divmod(samples, shape.size)
        return epochs * shape.length + min(shape.length, rest // shape.batch)
