"""Keep Lightning from evaluating and saving in epochs that the run has trained already.

After a restart or a late join, the Trainer passes through each such epoch with one no-op step, so that the script's
own hooks run as usual, such as one that unfreezes layers in epoch 2. All these epochs have the same model: their
validations would waste time, and early stopping and `ReduceLROnPlateau` would take them for a lack of progress.
"""

from __future__ import annotations

from contextlib import ExitStack
from typing import Any

from adpsgd_node.integrations.lightning_package import callbacks_of, has_own_hook

__all__ = ["ReplayedEpochs"]


class ReplayedEpochs:
    """Switches off a Trainer's validation, checkpoints, early stopping and plateau schedulers in such epochs."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._restore: ExitStack | None = None
        """Switches everything on again; None: nothing is switched off."""
        holders = (trainer.lightning_module, *trainer.callbacks)
        self.needs_validation = any(
            has_own_hook(holder, hook) for holder in holders for hook in ("on_train_epoch_start", "on_train_epoch_end")
        )
        """Whether a hook of the script may read a validation's metrics, and no validation has produced them yet."""

    def begin(self) -> None:
        """Switch them off until `end` is called."""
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
        """Switch them on again; may be called at any time."""
        if self._restore is not None:
            self._restore.close()
            self._restore = None

    def _hide(self, items: list[Any], hidden: list[Any]) -> None:
        """Remove items from a list in place, as Lightning may be iterating over the list."""
        assert self._restore is not None, "an epoch is being replayed"
        self._restore.callback(items.__setitem__, slice(None), list(items))
        items[:] = [item for item in items if all(item is not other for other in hidden)]
