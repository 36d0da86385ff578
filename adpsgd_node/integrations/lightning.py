"""Train with Lightning as a node: `Trainer(..., callbacks=[AdpsgdCallback()])`.

The callback joins the run, and makes each *pass* (iteration over the training loader) this node's part of an epoch.
Seven helpers adapt what Lightning would otherwise decide for one machine alone:

- `RunLength`, in `lightning_length`, makes limits, schedules and progress bars use the run's length.
- `DividedFit`, in `lightning_division`, gives each step only this node's part of its micro-batches.
- `FinalAverage`, in `lightning_average`, makes `StochasticWeightAveraging` end with the run.
- `RunEnding` applies early stopping and the choice of the best model to the whole run.
- `ReplayedEpochs` keeps Lightning from validating and saving in epochs that the run has trained already.
- `RunValidation`, in `lightning_validation`, counts `val_check_interval` in the batches of all nodes.
- `FitMemory`, in `lightning_memory`, keeps the count of steps, the checkpoints and the patience through a restart.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import torch
from torch.utils.data import DataLoader, IterableDataset

from adpsgd_node.checkpoint.best_file import BEST_FILE, read_best
from adpsgd_node.core.loop.finish import FinishReason
from adpsgd_node.errors import ConfigError
from adpsgd_node.integrations.common import NewNumbers, OwnBestWarning, epoch_samples, follow_loader
from adpsgd_node.integrations.lightning_average import FinalAverage
from adpsgd_node.integrations.lightning_division import DividedFit, divide_fit
from adpsgd_node.integrations.lightning_length import RunLength
from adpsgd_node.integrations.lightning_memory import COUNTERS, FitMemory
from adpsgd_node.integrations.lightning_package import callbacks_of, has_own_hook, lightning, package_of
from adpsgd_node.integrations.lightning_validation import RunValidation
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
    "fit_loop._data_fetcher",
    "fit_loop.max_batches",
    "fit_loop.max_epochs",
    "fit_loop.min_epochs",
    "fit_loop.epoch_loop.max_steps",
    "fit_loop.epoch_loop.min_steps",
    "fit_loop.epoch_loop._batches_that_stepped",
    "fit_loop.epoch_loop.automatic_optimization.optim_progress.optimizer.step.total",
    "fit_loop.epoch_loop._num_ready_batches_reached",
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
        self._assigned: Any = None
        """The loaders that already yield this node's part of the data."""
        self._validation: RunValidation | None = None
        self._replayed: ReplayedEpochs | None = None
        self._average: FinalAverage | None = None
        self._divided: DividedFit | None = None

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
        self._memory = FitMemory(trainer, loop_of(node))
        remembers = self._memory.restore_callbacks()
        self._average = FinalAverage(trainer, node)
        self._assign(trainer, node)
        self._ending = RunEnding(trainer, node, load_best=self._load_best, remembers=remembers)
        step_samples = options["batch_size"] * trainer.world_size
        self._length = RunLength(trainer, node, step_samples, options["dataset_size"])
        self._memory.restore_count()  # not earlier, as `RunLength` takes a count for that of a loaded checkpoint
        self._length.head_start = self._memory.count.head_start
        self._validation = RunValidation(trainer, loop_of(node))
        self._replayed = ReplayedEpochs(trainer)
        self._divided = divide_fit(trainer, loop_of(node))
        self._average.warn_if_idle(self._length.run_epochs)
        self._length.follow_schedules()
        self._length.show()
        self._length.stop_if_over()

    def on_train_epoch_start(self, trainer: Any, pl_module: Any) -> None:
        self._end_replay()
        if self._average is not None and self._average.in_statistics_epoch:
            self._average.begin_statistics_epoch()
        elif self.node is not None and trainer.fit_loop._combined_loader is not self._assigned:
            self._assign(trainer, self.node)  # `reload_dataloaders_every_n_epochs` created new ones
        if self._validation is not None:
            self._validation.begin_epoch()

    def on_train_epoch_end(self, trainer: Any, pl_module: Any) -> None:
        self._give_interval_back()
        if self._average is not None and not self._average.in_statistics_epoch:
            self._memory.correct_count(is_over=self._length.is_over)
            over = self._length.stop_if_over()
            self._length.show(goes_on=not over)
            self._average.epoch_ended(run_is_over=over)

    def on_train_batch_start(self, trainer: Any, pl_module: Any, batch: Any, batch_idx: int) -> None:
        self._give_interval_back()
        if self._average is not None and self._average.in_statistics_epoch:
            self._average.batch_began()

    def on_train_batch_end(self, trainer: Any, pl_module: Any, outputs: Any, batch: Any, batch_idx: int) -> None:
        """Log the loss, and end training if the run ends or this node leaves it."""
        node = self.node
        if node is None or self._replayed is None or self._ending is None or self._validation is None:
            return
        if self._has_trained:
            node.leave_if_told()
            return
        if loop_of(node).skipping:
            self._replayed.begin()
        else:
            self._replayed.end()
            if not (loop_of(node).agreement.is_on and trainer.enable_validation):  # else each validation decides
                self._ending.warn_of_own_best()
        loss = outputs.get("loss") if isinstance(outputs, dict) else outputs
        every = trainer.log_every_n_steps  # 0: never, as with `barebones`
        if isinstance(loss, torch.Tensor) and every and batch_idx % every == 0:
            node.log(**{**self._metrics.of(trainer.callback_metrics), "loss": _whole_loss(trainer, loss)})
        self._memory.correct_count(is_over=self._length.is_over)
        self._length.measure_steps()
        self._length.catch_up()
        self._length.show()
        self._end_epoch_with_pass(trainer, node)
        self._validation.after_batch()
        node.leave_if_told()  # before a validation that would delay that
        self._length.stop_if_over()

    def on_validation_start(self, trainer: Any, pl_module: Any) -> None:
        self._give_interval_back()
        if self.node is not None and not self.node.should_stop:
            self._evaluating.enter_context(noticed_pause(self.node, "validation"))

    def on_validation_batch_end(self, trainer: Any, pl_module: Any, *_given: Any, **_more: Any) -> None:
        if self.node is not None:
            self.node.leave_if_told()

    def on_validation_end(self, trainer: Any, pl_module: Any) -> None:
        self._evaluating.close()
        if self.node is not None and self._ending is not None and self._replayed is not None:
            self._replayed.needs_validation = False
            self.node.log(**{**self._metrics.of(trainer.callback_metrics), "loss": None})  # keeps that of training
            self._ending.evaluated(trainer)
            if not (loop_of(self.node).skipping or trainer.sanity_checking):
                self._ending.warn_of_own_best()

    def on_train_end(self, trainer: Any, pl_module: Any) -> None:
        self._end_replay()
        if self._average is not None:
            self._average.close()
        if self._divided is not None:
            self._divided.close()
        if self._ending is not None:
            self._length.give_back()
            self._ending.finish(trainer)

    def on_exception(self, trainer: Any, pl_module: Any, exception: BaseException) -> None:
        self._evaluating.close()
        self._give_interval_back()
        self._end_replay()
        if self._average is not None:
            self._average.close()
        if self._divided is not None:
            self._divided.close()
        if self.node is not None:
            self.node.detach()
        if self._ending is not None:  # None: joining or dividing the data failed
            self._ending.close()

    @property
    def _has_trained(self) -> bool:
        """Whether the Trainer is past the run's last epoch, and only computes the statistics of BatchNorm."""
        return self._average is not None and self._average.in_statistics_epoch

    def _join(self, model: Any, optimizers: list[Any], loader: Any, options: dict[str, Any]) -> Node:
        """Join the run with the Trainer's model, unless the options name another. `--auto` replaces this method."""
        del loader
        return join(options.pop("model", model), optimizers, **options)

    def _give_interval_back(self) -> None:
        if self._validation is not None:
            self._validation.give_back()

    def _end_replay(self) -> None:
        if self._replayed is not None:
            self._replayed.end()

    def _come_after_others(self, trainer: Any) -> None:
        """Move this callback behind those that change the weights at the end, for example to a moving average.

        Early stopping and checkpoints stay behind this callback, so that it can switch them off in time in an epoch
        that the run has trained already.
        """
        last = [self, *callbacks_of(trainer, "EarlyStopping"), *callbacks_of(trainer, "Checkpoint")]
        trainer.callbacks = [*(callback for callback in trainer.callbacks if callback not in last), *last]

    def _assign(self, trainer: Any, node: Node) -> None:
        """Make the loaders yield this node's part of the data. They are restarted, as Lightning has drawn batches."""
        loop = trainer.fit_loop
        self._assigned = loop._combined_loader
        self._assigned.reset()  # also ends the workers, which hold a copy of the old dataset
        first, *others = self._assigned.flattened
        follow_loader(node, first, int(trainer.accumulate_grad_batches))
        for loader in others:
            assign_loader(loader, loop_of(node), lenient=True)
        if loop_of(node).passes.shape is None and loop.max_batches != math.inf:  # a stream's length is not this node's
            loop.max_batches = math.inf
            if isinstance(trainer.val_check_interval, float) and trainer.val_check_interval == 1.0:
                trainer.val_check_batch = math.inf
        iter(loop._data_fetcher)

    def _end_epoch_with_pass(self, trainer: Any, node: Node) -> None:
        """Tell Lightning if this batch was the last of the pass, which may be shorter than the loader.

        Lightning validates, and steps the schedules that count epochs, only after a batch that it knows to be the last.
        """
        epoch = trainer.fit_loop.epoch_loop
        if not loop_of(node).took_last_batch() or epoch._num_ready_batches_reached():
            return
        epoch.batch_progress.is_last_batch = True
        epoch.update_lr_schedulers("epoch", update_plateau_schedulers=False)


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

    def __init__(self, trainer: Any, node: Node, *, load_best: bool = False, remembers: bool = False) -> None:
        """Make the Trainer's `EarlyStopping` callbacks vote.

        Raises `ConfigError` for `load_best` without a `ModelCheckpoint(monitor=...)`.

        remembers: whether the callbacks have the state of the script's earlier start.
        """
        self._node = node
        savers = [each for each in callbacks_of(trainer, "ModelCheckpoint") if each.monitor is not None]
        if load_best and not savers:
            raise ConfigError(
                "AdpsgdCallback(load_best_model_at_end=True) needs a ModelCheckpoint(monitor=...) among the Trainer's "
                "callbacks, to know by which metric to choose the best model"
            )
        self._saver = savers[0] if load_best else None
        self._own_best: OwnBestWarning | None = None
        metrics = [saver.monitor for saver in savers if saver.save_top_k and saver.monitor not in COUNTERS]
        if metrics and not load_best:
            chooser = f"ModelCheckpoint(monitor={metrics[0]!r})"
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
        """Give the `EarlyStopping` callbacks their own behavior back."""
        for stopper in self._stoppers:
            give_back_type(stopper)

    def _voting(self, stopper: Any, name: str) -> Callable[..., None]:
        """Wrap an event of early stopping: instead of stopping, this node votes to end the run and trains on."""
        plain = getattr(plain_type(stopper), name)

        def event(self_: Any, trainer: Any, module: Any) -> None:
            before = trainer.should_stop
            plain(self_, trainer, module)
            if trainer.should_stop and not before and not self._node.should_stop:
                trainer.should_stop = False
                if trainer.fit_loop._can_stop_early:  # `min_epochs` and `min_steps` are reached
                    trainer.should_stop = loop_of(self._node).vote_to_stop()
            elif self_.wait_count == 0:  # the last evaluation was an improvement
                self._node.withdraw_vote()

        return event


class ReplayedEpochs:
    """Switches off a Trainer's validation, checkpoints, early stopping and plateau schedulers in *replayed* epochs.

    An epoch is replayed if the run has trained it already, as after a restart or a late join. The Trainer goes through
    each such epoch with one *no-op step*, which changes nothing. So the script's own hooks run as usual, such as one
    that unfreezes layers in epoch 2. But all these epochs have the same model: their validations would waste time, and
    early stopping and `ReduceLROnPlateau` would take them for a lack of progress.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._restore: ExitStack | None = None
        """Switches everything on again when it is closed; None if nothing is switched off."""
        holders = (trainer.lightning_module, *trainer.callbacks)
        self.needs_validation = any(
            has_own_hook(holder, hook) for holder in holders for hook in ("on_train_epoch_start", "on_train_epoch_end")
        )
        """Whether a hook of the script may read a validation's metrics, and no validation has produced them yet."""

    def begin(self) -> None:
        """Switch off what a replayed epoch must not do, until `end` is called. Validation stays on if it is needed."""
        if self._restore is not None:
            return
        trainer, self._restore = self._trainer, ExitStack()
        self._hide(trainer.callbacks, callbacks_of(trainer, "Checkpoint", "EarlyStopping"))
        if trainer.lightning_module.automatic_optimization:  # otherwise the module takes its schedulers from this list
            configs = trainer.lr_scheduler_configs
            self._hide(configs, [config for config in configs if config.reduce_on_plateau])
        if not self.needs_validation:
            self._restore.callback(setattr, trainer, "limit_val_batches", trainer.limit_val_batches)
            trainer.limit_val_batches = 0

    def end(self) -> None:
        """Switch on again what `begin` has switched off; may be called at any time."""
        if self._restore is not None:
            self._restore.close()
            self._restore = None

    def _hide(self, items: list[Any], hidden: list[Any]) -> None:
        """Remove the `hidden` items from a list until `end`; in place, as Lightning may be iterating over the list."""
        assert self._restore is not None, "an epoch is being replayed"
        self._restore.callback(items.__setitem__, slice(None), list(items))
        items[:] = [item for item in items if all(item is not other for other in hidden)]
