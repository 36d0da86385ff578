"""Train with Lightning as a node: `Trainer(..., callbacks=[AdpsgdCallback()])`.

The callback joins the run. The Trainer then goes through all steps of one machine, and so logs, validates, saves and
steps its schedulers as it does there. The steps that other nodes train are *dry*; see `trainer/dry`.

| module               | job                                                                               |
|----------------------|-----------------------------------------------------------------------------------|
| `lightning_pace`     | plans each iteration, catches up with the run, and ends the epochs' passes        |
| `lightning_batches`  | gives the data fetcher this node's batches, and copies                            |
| `lightning_progress` | reads and moves Lightning's counters                                              |
| `lightning_division` | finds out whether the nodes may divide its steps                                  |
| `lightning_ddp`      | lets dry iterations go past `DistributedDataParallel`                             |
| `lightning_length`   | finds the training's end, and fits limits and schedules to a run of another length |
| `lightning_replay`   | leaves out the validations, checkpoints and logs of steps that are over           |
| `lightning_memory`   | keeps the step, the metrics, the checkpoints and the patience through a restart   |
| `lightning_average`  | makes `StochasticWeightAveraging` end with the run                                |

`RunEnding` applies early stopping and the choice of the best model to the whole run.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import torch
from torch.utils.data import DataLoader, IterableDataset

from adpsgd_node.checkpoint.models.best_file import BEST_FILE, read_best
from adpsgd_node.core.loop.finish import FinishReason
from adpsgd_node.errors import ConfigError
from adpsgd_node.integrations.common import NewNumbers, OwnBestWarning, epoch_samples, follow_loader
from adpsgd_node.integrations.kept_weights import keeps_weights
from adpsgd_node.integrations.lightning_average import FinalAverage
from adpsgd_node.integrations.lightning_length import RunLength
from adpsgd_node.integrations.lightning_memory import COUNTERS, FitMemory
from adpsgd_node.integrations.lightning_pace import FitPace
from adpsgd_node.integrations.lightning_package import callbacks_of, has_own_hook, lightning, package_of
from adpsgd_node.integrations.lightning_replay import Replay
from adpsgd_node.integrations.own_folder import own_folder
from adpsgd_node.system.library_names import first_lacking
from adpsgd_node.system.patches import Patch
from adpsgd_node.trainer.data.shard import samples_in
from adpsgd_node.trainer.drivers.framework import TrainerDriver
from adpsgd_node.trainer.join import join
from adpsgd_node.trainer.loader import assign_loader, plain_loader
from adpsgd_node.trainer.node import Node, finish_for, loop_of, noticed_pause
from adpsgd_node.trainer.rate.override import give_back_type, override, plain_type

__all__ = ["AdpsgdCallback"]

_CHECKPOINT = "run-best.ckpt"
"""Name of the Lightning checkpoint in which the run's best model is saved."""
_EVENTS = ("on_train_epoch_end", "on_validation_end")
"""Events at which early stopping checks its metric."""
_INTERNALS = (
    "val_check_batch",
    "fit_loop._combined_loader.flattened",
    "strategy._forward_redirection",
    "fit_loop._data_fetcher.fetched",
    "fit_loop.on_advance_start",
    "fit_loop.max_epochs",
    "fit_loop.min_epochs",
    "fit_loop.epoch_loop.max_steps",
    "fit_loop.epoch_loop.min_steps",
    "fit_loop.epoch_loop._batches_that_stepped",
    "fit_loop.epoch_loop.automatic_optimization.optim_progress.optimizer.step.total",
    "fit_loop.epoch_loop._should_accumulate",
    "fit_loop.epoch_loop._should_check_val_epoch",
    "fit_loop.epoch_loop._should_check_val_fx",
    "fit_loop.epoch_loop._get_monitor_value",
    "fit_loop.epoch_loop.batch_progress.is_last_batch",
)
"""What the callback reads or writes in each Trainer."""
_ADVICE = (
    "To end with the run's best model on all nodes, write `from adpsgd_node.integrations.lightning import "
    "AdpsgdCallback`, and add `AdpsgdCallback(load_best_model_at_end=True)` to the Trainer's callbacks"
)


class AdpsgdCallback(lightning.Callback):  # type: ignore[misc]
    """Joins the run when training starts. Training ends at the run's target, or at the Trainer's limit before that.

    Warm-up and decay of the learning rate count the steps, or the epochs, of the whole run. `callback.node` is the node
    that `join` returned, None before.
    """

    def __init__(self, *, load_best_model_at_end: bool = False, **options: Any) -> None:
        """`options` are those of `adpsgd_node.join`, such as `adascale=True`.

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
        self._pace: FitPace | None = None
        self._average: FinalAverage | None = None

    def __reduce__(self) -> Any:
        """Pickle only the options: a DataLoader worker may get the whole Trainer, but must not get its node."""
        return functools.partial(type(self), load_best_model_at_end=self._load_best, **self._options), ()

    def on_train_start(self, trainer: Any, pl_module: Any) -> None:
        """Join the run, and make data, schedules and the Trainer's end those of the run."""
        _check_internals(trainer, load_best=self._load_best)
        loader = trainer.fit_loop._combined_loader.flattened[0]
        strategies = package_of(trainer).strategies
        supported = strategies.DDPStrategy, strategies.ModelParallelStrategy
        if trainer.world_size > 1 and not isinstance(trainer.strategy, supported):
            raise ConfigError(
                f"a node of adpsgd-node does not support {type(trainer.strategy).__name__} on several devices: set "
                'Trainer(strategy="ddp")'
            )
        options = {
            "batch_size": _batch_size(trainer, loader) * trainer.accumulate_grad_batches,
            "dataset_size": epoch_samples(loader),
            "staged": True,  # Lightning's checkpoints then store the model's own tensors, not parts of the model buffer
            **self._options,
        }
        if callbacks_of(trainer, "BaseFinetuning"):
            options.setdefault("thaw", True)  # it unfreezes parameters while it trains
        self._come_after_others(trainer)
        node = self.node = self._join(pl_module, trainer.optimizers, loader, options)
        loop_of(node).drive_by(TrainerDriver(loop_of(node), trainer.current_epoch))
        for saver in callbacks_of(trainer, "Checkpoint"):
            if folder := getattr(saver, "dirpath", None):
                saver.dirpath = own_folder(node, str(folder))
        self._average = FinalAverage(trainer, node)
        _assign_loaders(trainer, node)
        self._length = RunLength(trainer, loop_of(node))
        self._memory = FitMemory(trainer, loop_of(node), self._length.paced)
        remembers = self._memory.restore_callbacks()
        self._length.begin()
        finish = functools.partial(self._finish_before_callbacks, trainer, node)
        self._pace = FitPace(trainer, loop_of(node), self._length, self._memory, finish)
        remembers |= self._memory.resumed.sees_kept
        self._ending = RunEnding(trainer, node, self._pace.replay, load_best=self._load_best, remembers=remembers)
        self._average.warn_if_idle(self._length.run_epochs)

    def on_train_epoch_start(self, trainer: Any, pl_module: Any) -> None:
        if self.node is None or self._pace is None or self._average is None:
            return
        if self._average.in_statistics_epoch:
            self._pace.is_on = False
            self._average.begin_statistics_epoch()
        elif trainer.fit_loop._combined_loader is not self._pace.batches.loaders:
            _assign_loaders(trainer, self.node)  # `reload_dataloaders_every_n_epochs` has created new ones
            self._length.follow_new_loaders()
            self._pace.read_new_loaders()

    def on_train_epoch_end(self, trainer: Any, pl_module: Any) -> None:
        if self.node is None or self._pace is None or self._average is None or self._average.in_statistics_epoch:
            return
        has_stopped_early = trainer.should_stop and self.node.should_stop
        self._average.epoch_ended(run_is_over=self._pace.is_over or has_stopped_early)

    def on_train_batch_start(self, trainer: Any, pl_module: Any, batch: Any, batch_idx: int) -> None:
        if self._average is not None and self._average.in_statistics_epoch:
            self._average.batch_began()

    def on_train_batch_end(self, trainer: Any, pl_module: Any, outputs: Any, batch: Any, batch_idx: int) -> None:
        """Report the loss and the metrics to the node."""
        node = self.node
        if node is None or self._pace is None or self._ending is None:
            return
        if not self._pace.is_on:
            node.leave_if_told()
            return
        if self._pace.replay.is_on:
            return
        if not (loop_of(node).agreement.is_on and trainer.enable_validation):  # else each validation decides
            self._ending.warn_of_own_best()
        every = trainer.log_every_n_steps  # 0: never, as with `barebones`
        if every and batch_idx % every == 0:
            self._report(trainer, node, outputs)

    def _report(self, trainer: Any, node: Node, outputs: Any) -> None:
        loss = outputs.get("loss") if isinstance(outputs, dict) else outputs
        if isinstance(loss, torch.Tensor):
            node.log(**{**self._metrics.of(trainer.callback_metrics), "loss": _whole_loss(trainer, loss)})

    def on_validation_start(self, trainer: Any, pl_module: Any) -> None:
        if self.node is None or self._pace is None:
            return
        self._memory.validation_began()
        self.node.leave_if_told()
        if not self.node.should_stop:
            self._evaluating.enter_context(noticed_pause(self.node, "validation"))

    def on_validation_batch_end(self, trainer: Any, pl_module: Any, *_given: Any, **_more: Any) -> None:
        if self.node is not None:
            self.node.leave_if_told()

    def on_validation_end(self, trainer: Any, pl_module: Any) -> None:
        self._evaluating.close()
        if self.node is None or self._ending is None or self._pace is None:
            return
        self._memory.validation_ended()
        self.node.log(**{**self._metrics.of(trainer.callback_metrics), "loss": None})  # keeps that of training
        self._ending.evaluated(trainer)
        if not self._pace.replay.is_on:
            self._ending.compared(trainer)

    def on_train_end(self, trainer: Any, pl_module: Any) -> None:
        self._close()
        if self._ending is not None:
            self._memory.been_through(self._length.progress.count)
            self._length.give_back()
            self._ending.finish(trainer)

    def on_exception(self, trainer: Any, pl_module: Any, exception: BaseException) -> None:
        try:
            if self.node is not None:
                loop_of(self.node).way.ended_by(exception)
        finally:
            self._give_up()

    def _give_up(self) -> None:
        self._evaluating.close()
        self._close()
        if self.node is not None:
            if self._ending is not None:
                loop_of(self.node).memory.remember(always=True)
            self.node.detach()
        if self._ending is not None:  # None: joining or dividing the data failed
            self._ending.close()

    def _close(self) -> None:
        if self._pace is not None:
            self._pace.close()
            self._pace = None
        if self._average is not None:
            self._average.close()

    def _finish_before_callbacks(self, trainer: Any, node: Node, outputs: Any) -> None:
        """Agree on the final model before the last validation and checkpoint, unless that model is yet to be chosen."""
        loop = loop_of(node)
        if not (loop.steps.detached or self._load_best or loop.host.keeps_best() or _may_load_average(trainer)):
            self._report(trainer, node, outputs)
            loop.driver.finish(FinishReason.LAST_EPOCH)

    def _join(self, model: Any, optimizers: list[Any], loader: Any, options: dict[str, Any]) -> Node:
        """Join the run with the Trainer's model, unless the options name another. `--auto` replaces this method."""
        del loader
        return join(options.pop("model", model), optimizers, **options)

    def _come_after_others(self, trainer: Any) -> None:
        """Move this callback behind those that change the weights at the end, for example to a moving average.

        Early stopping and checkpoints stay behind this callback, so that these see the run's final model.
        """
        last = [self, *callbacks_of(trainer, "EarlyStopping"), *callbacks_of(trainer, "Checkpoint")]
        trainer.callbacks = [*(callback for callback in trainer.callbacks if callback not in last), *last]


def _assign_loaders(trainer: Any, node: Node) -> None:
    """Make the Trainer's loaders yield this node's part of the data."""
    loaders = trainer.fit_loop._combined_loader
    loaders.reset()  # also ends the workers, which hold a copy of the old dataset
    first, *others = loaders.flattened
    follow_loader(node, first, int(trainer.accumulate_grad_batches))
    for loader in others:
        assign_loader(loader, loop_of(node), lenient=True)


def _may_load_average(trainer: Any) -> bool:
    """Return whether a callback may replace the weights when training ends, for example by their moving average."""
    own = [callback for callback in trainer.callbacks if has_own_hook(callback, "on_train_end")]
    averaging = callbacks_of(trainer, "WeightAveraging", "StochasticWeightAveraging")
    return bool(averaging) or keeps_weights(own, trainer.lightning_module)


def _check_internals(trainer: Any, *, load_best: bool) -> None:
    """Raise `ConfigError` before the first step if Lightning lacks a name that this Trainer's training will need."""
    needed = [first_lacking(trainer, *_INTERNALS)]
    if callbacks_of(trainer, "EarlyStopping"):
        needed.append(first_lacking(trainer, "fit_loop._can_stop_early"))
    if not trainer.lightning_module.automatic_optimization:
        needed.append(first_lacking(trainer, "fit_loop.epoch_loop.manual_optimization.optim_step_progress.total"))
    of_swa = "_max_epochs", "_latest_update_epoch", "_model_contains_batch_norm"
    needed += [first_lacking(averaging, *of_swa) for averaging in callbacks_of(trainer, "StochasticWeightAveraging")]
    if load_best:
        needed += [first_lacking(averaging, "_swap_models") for averaging in callbacks_of(trainer, "WeightAveraging")]
    if lacking := next(filter(None, needed), ""):
        raise ConfigError(f"adpsgd-node cannot follow this Trainer: {lacking}")


def _whole_loss(trainer: Any, loss: torch.Tensor) -> torch.Tensor | None:
    """Return a batch's loss, which Lightning has divided by the batches in a step; None if it cannot be read any more.

    With manual optimization, Lightning does not copy the loss, so a later CUDA graph of the step may have freed it.
    """
    with suppress(RuntimeError):
        return loss.mul(trainer.accumulate_grad_batches)
    return None


def _batch_size(trainer: Any, loader: Any) -> int:
    """Return the samples in a batch of the Trainer's first loader; 1 if that is not known."""
    plain = plain_loader(loader)
    if isinstance(plain, DataLoader) and plain.batch_size is None and isinstance(plain.dataset, IterableDataset):
        # The stream makes its own batches, and the node counts their rows. Lightning has drawn the first batch,
        # unless the loader has a length.
        drawn = getattr(trainer.fit_loop._data_fetcher, "batches", None)
        is_only_loader = len(trainer.fit_loop._combined_loader.flattened) == 1
        return samples_in(drawn[0][0] if drawn and is_only_loader else next(iter(loader), None)) or 1
    return getattr(plain, "batch_size", None) or 1


class RunEnding:
    """Turns `EarlyStopping` into a vote to end the run and, with `load_best`, finds the run's best model.

    The best model is chosen among the evaluations of all nodes, by the metric of the first
    `ModelCheckpoint(monitor=...)`.
    """

    def __init__(
        self, trainer: Any, node: Node, replay: Replay, *, load_best: bool = False, remembers: bool = False
    ) -> None:
        """Make the Trainer's `EarlyStopping` callbacks vote.

        Raises `ConfigError` for `load_best` without a `ModelCheckpoint(monitor=...)`.

        remembers: whether the callbacks have the state of the script's earlier start.
        """
        self._node, self._replay = node, replay
        savers = [each for each in callbacks_of(trainer, "ModelCheckpoint") if each.monitor is not None]
        if load_best and not savers:
            raise ConfigError(
                "AdpsgdCallback(load_best_model_at_end=True) needs a ModelCheckpoint(monitor=...) among the Trainer's "
                "callbacks, to know by which metric to choose the best model"
            )
        self._saver = savers[0] if load_best else None
        self._own_best: OwnBestWarning | None = None
        self._choosers = [saver for saver in savers if saver.save_top_k and saver.monitor not in COUNTERS]
        if self._choosers and not load_best:
            chooser = f"ModelCheckpoint(monitor={self._choosers[0].monitor!r})"
            self._own_best = OwnBestWarning(loop_of(node), chooser, _ADVICE, remembers=remembers)
        self._stoppers = callbacks_of(trainer, "EarlyStopping")
        for stopper in self._stoppers:
            override(stopper, Patch.EARLY_STOPPING, **{name: self._voting(stopper, name) for name in _EVENTS})

    def evaluated(self, trainer: Any) -> None:
        """Save the model if the monitored metric is this node's best so far."""
        saver = self._saver
        if saver is not None and (value := trainer.callback_metrics.get(saver.monitor)) is not None:
            with ExitStack() as swapped:
                for averaging in callbacks_of(trainer, "WeightAveraging"):  # the validation was of its average
                    averaging._swap_models(trainer.lightning_module)
                    swapped.callback(averaging._swap_models, trainer.lightning_module)
                self._node.keep_best(value, greater_is_better=saver.mode == "max")

    def warn_of_own_best(self) -> None:
        """Warn once if a `ModelCheckpoint` keeps a best checkpoint that is not the run's best."""
        if self._own_best is not None:
            self._own_best.chose()

    def compared(self, trainer: Any) -> None:
        """Like `warn_of_own_best`, after a validation, whose score may show that this checkpoint does not stay."""
        if self._own_best is None:
            return
        first, *others = self._choosers
        value = trainer.callback_metrics.get(first.monitor)
        if value is None or others:
            self._own_best.chose()
        else:
            self._own_best.chose(float(value) if first.mode == "max" else -float(value))

    def finish(self, trainer: Any) -> None:
        """Finish the node, and make `ckpt_path="best"` refer to the run's best model."""
        loop_of(self._node).memory.remember(always=True)  # the code after `fit` may fail, and run again
        result = finish_for(self._node, FinishReason.TRAINER_ENDED)
        self.close()
        best = read_best(self._node.output / BEST_FILE, self._node.run_id) if result.best else None
        if self._saver is None or best is None:
            return
        path = Path(self._saver.dirpath or trainer.default_root_dir) / _CHECKPOINT
        trainer.save_checkpoint(path, weights_only=True)
        self._saver.best_model_path = str(path)
        self._saver.best_model_score = torch.tensor(best.score * (1 if self._saver.mode == "max" else -1), device="cpu")

    def close(self) -> None:
        """Give the `EarlyStopping` callbacks their own behavior back, and warn of a best checkpoint of this node."""
        if self._own_best is not None:
            self._own_best.close()
        for stopper in self._stoppers:
            give_back_type(stopper)

    def _voting(self, stopper: Any, name: str) -> Callable[..., None]:
        """Wrap an event of early stopping: instead of stopping, this node votes to end the run and trains on."""
        plain = getattr(plain_type(stopper), name)

        def event(self_: Any, trainer: Any, module: Any) -> None:
            if self._replay.is_on:
                return
            before = trainer.should_stop
            plain(self_, trainer, module)
            if trainer.should_stop and not before and not self._node.should_stop:
                trainer.should_stop = False
                if trainer.fit_loop._can_stop_early:  # `min_epochs` and `min_steps` are reached
                    trainer.should_stop = loop_of(self._node).vote_to_stop()
            elif self_.wait_count == 0:  # the last evaluation was an improvement
                self._node.withdraw_vote()

        return event
