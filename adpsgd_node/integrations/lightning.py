"""Train with Lightning as a node: `Trainer(..., callbacks=[AdpsgdCallback()])`."""

from __future__ import annotations

import math
import warnings
from contextlib import ExitStack
from typing import Any

import torch

from adpsgd_node.errors import ConfigError
from adpsgd_node.integrations.data import epoch_samples, follow_loader
from adpsgd_node.integrations.lightning_end import RunEnding
from adpsgd_node.integrations.lightning_length import RunLength
from adpsgd_node.integrations.lightning_package import lightning
from adpsgd_node.integrations.numbers import NewNumbers
from adpsgd_node.trainer.data.loader import deal, plain_loader
from adpsgd_node.trainer.join import join
from adpsgd_node.trainer.node import Node, loop_of

__all__ = ["AdpsgdCallback"]


class AdpsgdCallback(lightning.Callback):  # type: ignore[misc]
    """Joins the run when training starts. Training ends at the run's target, or at the Trainer's limit before that.

    Warm-up and decay of the learning rate count the steps, or the epochs, of the whole run. `callback.node` is the node
    that `join` returned, None before.
    """

    def __init__(self, *, load_best_model_at_end: bool = False, **options: Any) -> None:
        """`options` are those of `adpsgd_node.join`, such as `scale_lr=True`.

        load_best_model_at_end: end with the model of the run's best evaluation, by the metric of the first
            `ModelCheckpoint(monitor=...)`, which must exist.
        """
        super().__init__()
        self.node: Node | None = None
        self._load_best = load_best_model_at_end
        self._ending: RunEnding | None = None
        self._options = options
        self._evaluating = ExitStack()
        self._metrics = NewNumbers()
        self._dealt: Any = None
        """The loaders that already yield this node's part of the data."""
        self._val_check_batch: float | None = None
        """The Trainer's own value while it validates after a pass that is shorter than its loader."""

    def on_train_start(self, trainer: Any, pl_module: Any) -> None:
        """Join the run, and make data, schedules and the Trainer's end those of the run."""
        loader = trainer.fit_loop._combined_loader.flattened[0]
        supported = lightning.strategies.DDPStrategy, lightning.strategies.ModelParallelStrategy
        if trainer.world_size > 1 and not isinstance(trainer.strategy, supported):
            raise ConfigError(
                f"a node of adpsgd-node does not support {type(trainer.strategy).__name__} on several devices: set "
                'Trainer(strategy="ddp")'
            )
        options = {
            "batch_size": _batch_size(loader) * trainer.accumulate_grad_batches,
            "dataset_size": epoch_samples(loader),
            "staged": True,  # Lightning's checkpoints then store the model's own tensors, not parts of the plane
            **self._options,
        }
        if any(isinstance(callback, lightning.callbacks.BaseFinetuning) for callback in trainer.callbacks):
            options.setdefault("thaw", True)  # it unfreezes parameters while it trains
        self._come_after_others(trainer)
        node = self.node = join(pl_module, trainer.optimizers, **options)
        loop_of(node).resumed_at = trainer.current_epoch
        self._deal(trainer, node)
        self._ending = RunEnding(trainer, node, load_best=self._load_best)
        step_samples = options["batch_size"] * trainer.world_size
        if (
            0 < (steps := trainer.estimated_stepping_batches) < math.inf
            and trainer.lightning_module.automatic_optimization
        ):
            loop_of(node).suggest_target(loop_of(node).samples_at(int(steps)))
        self._length = RunLength(trainer, node, step_samples, options["dataset_size"])
        self._length.follow_schedules()
        self._length.show()
        trainer.should_stop = trainer.should_stop or node.should_stop

    def on_train_epoch_start(self, trainer: Any, pl_module: Any) -> None:
        if self.node is not None and trainer.fit_loop._combined_loader is not self._dealt:
            self._deal(trainer, self.node)  # `reload_dataloaders_every_n_epochs` created new ones

    def on_train_epoch_end(self, trainer: Any, pl_module: Any) -> None:
        if self._val_check_batch is not None:
            trainer.val_check_batch, self._val_check_batch = self._val_check_batch, None
        if self.node is not None:
            self._length.show(goes_on=not self.node.should_stop)

    def on_train_batch_end(self, trainer: Any, pl_module: Any, outputs: Any, batch: Any, batch_idx: int) -> None:
        """Log the loss, and end training if the run ends or this node leaves it."""
        node = self.node
        if node is None:
            return
        loss = outputs.get("loss") if isinstance(outputs, dict) else outputs
        if isinstance(loss, torch.Tensor) and batch_idx % trainer.log_every_n_steps == 0:  # reading it waits for a GPU
            node.log(**{**self._metrics.of(trainer.callback_metrics), "loss": loss})
        self._length.catch_up()
        self._length.show()
        self._end_epoch_with_pass(trainer, node)
        node.leave_if_told()  # before a validation that would delay that
        if node.should_stop:
            trainer.should_stop = True

    def on_validation_start(self, trainer: Any, pl_module: Any) -> None:
        if self.node is not None and not self.node.should_stop:
            self._evaluating.enter_context(self.node.busy("validation"))

    def on_validation_batch_end(self, trainer: Any, pl_module: Any, *_given: Any, **_more: Any) -> None:
        if self.node is not None:
            self.node.leave_if_told()

    def on_validation_end(self, trainer: Any, pl_module: Any) -> None:
        self._evaluating.close()
        if self.node is not None and self._ending is not None:
            self.node.log(**{**self._metrics.of(trainer.callback_metrics), "loss": None})  # keeps that of training
            self._ending.evaluated(trainer)

    def on_train_end(self, trainer: Any, pl_module: Any) -> None:
        if self._ending is not None:
            self._length.give_back()
            self._ending.finish(trainer)

    def on_exception(self, trainer: Any, pl_module: Any, exception: BaseException) -> None:
        self._evaluating.close()
        if self.node is not None:
            self.node.detach()
        if self._ending is not None:  # None: joining or dividing the data failed
            self._ending.close()

    def _come_after_others(self, trainer: Any) -> None:
        """Move this callback behind those that change the weights at the end, such as to a moving average."""
        others = [callback for callback in trainer.callbacks if callback is not self]
        savers = [callback for callback in others if isinstance(callback, lightning.callbacks.Checkpoint)]
        trainer.callbacks = [*(callback for callback in others if callback not in savers), self, *savers]
        if trainer.max_epochs != -1 and any(
            isinstance(callback, lightning.callbacks.StochasticWeightAveraging) for callback in others
        ):
            warnings.warn(
                "StochasticWeightAveraging averages nothing: it waits for the last epochs before max_epochs, but the "
                "run ends earlier, once all nodes together have trained enough. Use Lightning 2.6.1 or later, with "
                "Trainer(max_epochs=-1) and a whole number of epochs as swa_epoch_start",
                RuntimeWarning,
                stacklevel=2,
            )

    def _deal(self, trainer: Any, node: Node) -> None:
        """Make the loaders yield this node's part of the data, and restart them, as Lightning has drawn batches."""
        loop = trainer.fit_loop
        self._dealt = loop._combined_loader
        self._dealt.reset()  # also ends the workers, which hold a copy of the old dataset
        first, *others = self._dealt.flattened
        follow_loader(node, first, trainer.accumulate_grad_batches)
        for loader in others:
            deal(loader, loop_of(node), lenient=True)
        if loop_of(node).passes.order is None and loop.max_batches != math.inf:  # a stream's length is not this node's
            loop.max_batches = math.inf
            if trainer.val_check_interval == 1.0:
                trainer.val_check_batch = math.inf
        iter(loop._data_fetcher)

    def _end_epoch_with_pass(self, trainer: Any, node: Node) -> None:
        """Mark the last batch of a pass as such: only after it, Lightning validates and steps schedules."""
        this, epoch = loop_of(node).passes.current, trainer.fit_loop.epoch_loop
        if this is None or this.order is None or this.goes_on() or epoch._num_ready_batches_reached():
            return
        epoch.batch_progress.is_last_batch = True
        epoch.update_lr_schedulers("epoch", update_plateau_schedulers=False)
        if isinstance(trainer.val_check_interval, float):
            self._val_check_batch, trainer.val_check_batch = trainer.val_check_batch, math.inf


def _batch_size(loader: Any) -> int:
    """Return the samples in a loader's batch; 1 if that is not known."""
    return getattr(plain_loader(loader), "batch_size", None) or 1
