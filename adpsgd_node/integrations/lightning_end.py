"""Apply a Lightning Trainer's early stopping and choice of the best model to the whole run."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import torch

from adpsgd_node.checkpoint.best_file import BEST_FILE, read_best
from adpsgd_node.errors import ConfigError
from adpsgd_node.integrations.lightning_package import callbacks_of
from adpsgd_node.integrations.own_best import OwnBestWarning
from adpsgd_node.trainer.node import Node, loop_of
from adpsgd_node.trainer.rate.override import give_back_type, override, plain_type

__all__ = ["RunEnding"]

_CHECKPOINT = "run-best.ckpt"
_EVENTS = ("on_train_epoch_end", "on_validation_end")
"""Events at which early stopping checks its metric."""
_COUNTERS = ("step", "epoch")
"""What a `ModelCheckpoint` monitors to keep the newest checkpoints instead of the best."""
_ADVICE = (
    "To end with the run's best model on all nodes, write `from adpsgd_node.integrations.lightning import "
    "AdpsgdCallback`, and add `AdpsgdCallback(load_best_model_at_end=True)` to the Trainer's callbacks"
)


class RunEnding:
    """Turns `EarlyStopping` into a vote to end the run, and finds the run's best model with `load_best`.

    The best is by the metric that the first `ModelCheckpoint(monitor=...)` monitors, over all nodes.
    """

    def __init__(self, trainer: Any, node: Node, *, load_best: bool = False) -> None:
        """Raises `ConfigError` for `load_best` without a `ModelCheckpoint(monitor=...)`."""
        self._node = node
        savers = [each for each in callbacks_of(trainer, "ModelCheckpoint") if each.monitor is not None]
        if load_best and not savers:
            raise ConfigError(
                "AdpsgdCallback(load_best_model_at_end=True) needs a ModelCheckpoint(monitor=...) among the Trainer's "
                "callbacks, to know by which metric to choose the best model"
            )
        self._saver = savers[0] if load_best else None
        self._own_best: OwnBestWarning | None = None
        metrics = [saver.monitor for saver in savers if saver.save_top_k and saver.monitor not in _COUNTERS]
        if metrics and not load_best:
            self._own_best = OwnBestWarning(loop_of(node), f"ModelCheckpoint(monitor={metrics[0]!r})", _ADVICE)
        self._stoppers = callbacks_of(trainer, "EarlyStopping")
        for stopper in self._stoppers:
            override(stopper, **{name: self._voting(stopper, name) for name in _EVENTS})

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
        result = self._node.finish()
        self.close()
        best = read_best(self._node.output / BEST_FILE, self._node.run_id) if result.best else None
        if self._saver is None or best is None:
            return
        path = Path(self._saver.dirpath or trainer.default_root_dir) / _CHECKPOINT
        trainer.save_checkpoint(path, weights_only=True)
        self._saver.best_model_path = str(path)
        self._saver.best_model_score = torch.tensor(best.score * (1 if self._saver.mode == "max" else -1), device="cpu")

    def close(self) -> None:
        """Restore the original callbacks."""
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
                    self._node.end_run(vote=True)
            elif self_.wait_count == 0:  # the last evaluation was an improvement
                self._node.withdraw_vote()

        return event
