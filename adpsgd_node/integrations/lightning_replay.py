"""Keep Lightning from validating, saving and logging in *replayed* steps.

A step is replayed if the run had trained it before the script started, or if an earlier start of the script has been
through it. The model is then not that of the step. Its validation would waste time, early stopping would take it for a
lack of progress, and its checkpoint would replace a true one. The script's own hooks run as usual.
"""

from __future__ import annotations

from typing import Any

from adpsgd_node.integrations.lightning_package import callbacks_of, has_own_hook
from adpsgd_node.system.patches import Patch
from adpsgd_node.trainer.rate.override import give_back_type, override

_SAVING_HOOKS = ("on_train_batch_end", "on_train_epoch_end", "on_validation_end")


class Replay:
    """Switches the validations, checkpoints and loggers of one Trainer off and on."""

    def __init__(self, trainer: Any, *, has_metrics: bool) -> None:
        """has_metrics: whether the Trainer has got the metrics of an earlier start's last validation."""
        self.is_on = False
        self._trainer = trainer
        self._has_metrics = has_metrics
        self._has_missed_validation = False
        holders = (trainer.lightning_module, *trainer.callbacks)
        self._has_epoch_hook = any(
            has_own_hook(holder, hook) for holder in holders for hook in ("on_train_epoch_start", "on_train_epoch_end")
        )

    def switch(self, *, is_on: bool) -> None:
        """Note whether the Trainer replays from here on."""
        if is_on == self.is_on:
            return
        self.is_on, trainer = is_on, self._trainer
        savers = callbacks_of(trainer, "Checkpoint")
        if is_on:
            for saver in savers:
                override(saver, Patch.REPLAYED_FIT, **dict.fromkeys(_SAVING_HOOKS, _nothing))
            for logger in trainer.loggers:
                override(logger, Patch.REPLAYED_FIT, log_metrics=_nothing)
            return
        for muted in (*savers, *trainer.loggers):
            give_back_type(muted)

    def end_after_step(self) -> None:
        """End the replay between two steps. The next micro-batch must not save under the last step's number."""
        if self.is_on:
            self.switch(is_on=False)
            for saver in callbacks_of(self._trainer, "ModelCheckpoint"):
                saver._last_global_step_saved = self._trainer.global_step

    def miss_validation(self) -> None:
        self._has_missed_validation = True

    def validates(self, *, is_due: bool) -> bool:
        """Return whether the Trainer validates after the present batch. is_due: whether it does on one machine.

        A plateau scheduler, a checkpoint or a hook may read the metrics that one machine has by an epoch's end. So the
        Trainer validates there if it has missed all validations so far.
        """
        self._has_missed_validation |= is_due
        is_read = self._has_epoch_hook or not self.is_on
        lacks_metrics = self._has_missed_validation and not self._has_metrics
        validates = (is_due and not self.is_on) or (lacks_metrics and is_read and self._trainer.is_last_batch)
        self._has_metrics |= validates
        return bool(validates)


def _nothing(*_given: Any, **_named: Any) -> None:
    pass
