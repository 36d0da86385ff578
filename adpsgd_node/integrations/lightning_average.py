"""Make Lightning's `StochasticWeightAveraging` load its average when the run ends.

That callback loads its average only after the Trainer's `max_epochs`. For a model with BatchNorm, it then adds an epoch
without training, which computes the statistics for the averaged weights. A run may end in another epoch, and would
never reach a target that included the added one. So the callback's last epoch is moved to the run's last one, and the
*statistics epoch* follows outside the run, on all the data. The nodes agree on their model after it.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import torch

from adpsgd_node.integrations.lightning_package import callbacks_of
from adpsgd_node.trainer.node import Node
from adpsgd_node.trainer.reporting.warning import warn


class FinalAverage:
    """Adapts the `StochasticWeightAveraging` of one Trainer. Does nothing for a Trainer without that callback."""

    def __init__(self, trainer: Any, node: Node) -> None:
        """Remove the statistics epoch from `max_epochs`. Call this before the Trainer's limits are read or changed."""
        self.in_statistics_epoch = False
        self._trainer, self._node = trainer, node
        self._averaging = next(iter(callbacks_of(trainer, "StochasticWeightAveraging")), None)
        self._epoch, self._first_batch = ExitStack(), ExitStack()
        """Undo what holds for the statistics epoch, and what holds only until its first batch."""
        self._epochs: int = -1 if self._averaging is None else self._averaging._max_epochs
        """The user's `max_epochs`; -1 if there is nothing to adapt, as the average is then loaded at any end."""
        if self._epochs != -1:
            trainer.fit_loop.max_epochs = self._epochs

    def warn_if_idle(self, run_epochs: int | None) -> None:
        """Warn if the averaging would begin only after a run of so many epochs."""
        if self._averaging is not None and run_epochs is not None and self._averaging.swa_start >= run_epochs:
            warn(
                f"StochasticWeightAveraging averages nothing: it begins in epoch {self._averaging.swa_start}, counted "
                f"from 0, but the run has only {run_epochs} epochs. Lower swa_epoch_start, or raise --epochs"
            )

    def epoch_ended(self, *, run_is_over: bool) -> None:
        """If this epoch was the last one that trains, make the callback load its average next."""
        trainer, averaging = self._trainer, self._averaging
        if averaging is None or self._epochs == -1:
            return
        done = trainer.current_epoch + 1
        is_last = run_is_over or done >= self._epochs
        if not is_last or averaging._latest_update_epoch < 0:  # before its first update, the average is untrained
            return
        averaging._max_epochs = done
        if averaging._model_contains_batch_norm:
            self.in_statistics_epoch, trainer.should_stop = True, False
            loop = trainer.fit_loop
            loop.max_epochs, loop.epoch_loop.max_steps = done + 1, -1

    def begin_statistics_epoch(self) -> None:
        """Give the epoch that begins all batches, and no optimizer step."""
        self._epoch.enter_context(self._node.busy("computing the statistics of BatchNorm"))
        self._first_batch.enter_context(torch.no_grad())  # the nodes do not share a pass that begins like this
        # Lightning makes a step at the last batch, with old gradients. It must still count that step, or else
        # `ModelCheckpoint` would not save the averaged model.
        strategy = vars(self._trainer.strategy)
        strategy["optimizer_step"] = _only_closure
        self._epoch.callback(strategy.pop, "optimizer_step")

    def batch_began(self) -> None:
        """Enable gradients again, as the pass over the loader has begun."""
        self._first_batch.close()

    def close(self) -> None:
        """End the statistics epoch, if there is one; may be called again."""
        self._first_batch.close()
        self._epoch.close()


def _only_closure(optimizer: Any, closure: Callable[[], Any], *_given: Any, **_named: Any) -> Any:
    """Replace `Strategy.optimizer_step`: run the forward pass, but change no weights."""
    del optimizer
    return closure()
