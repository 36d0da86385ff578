"""Provide the callback that `--auto` gives a Trainer of Transformers."""

from __future__ import annotations

import contextlib
from typing import Any

from transformers.trainer_callback import PrinterCallback, ProgressCallback, TrainerCallback

from adpsgd_node.auto.trainer_join import join_trainer
from adpsgd_node.auto.trainings.sequence import UnsharedError
from adpsgd_node.core.loop.finish import FinishReason
from adpsgd_node.integrations.kept_weights import keeps_weights
from adpsgd_node.integrations.transformers import AdpsgdCallback
from adpsgd_node.trainer.node import Node


class AutoCallback(AdpsgdCallback):
    """Extends `AdpsgdCallback` for a script that knows nothing of the run.

    This callback logs what the run trains. It also finishes the node before the last evaluation and checkpoint, so that
    these have the model on which the nodes have agreed.
    """

    _trainer: Any = None

    def add_to(self, trainer: Any) -> None:
        """Add this callback to a Trainer, behind the script's own callbacks.

        The callbacks that print progress come last, as they show the length and the speed that this callback sets.
        """
        self._trainer, callbacks = trainer, trainer.callback_handler.callbacks
        callbacks.append(self)
        callbacks.sort(key=lambda callback: isinstance(callback, PrinterCallback | ProgressCallback))

    def on_train_begin(self, args: Any, state: Any, control: Any, **given: Any) -> None:
        with contextlib.suppress(UnsharedError):  # without a node, the callback does nothing
            super().on_train_begin(args, state, control, **given)

    def _join(self, model: Any, optimizers: list[Any], loader: Any, options: dict[str, Any]) -> Node:
        del model  # a library such as SetFit shows the callbacks its own wrapper, which is no module
        return join_trainer("transformers", self._trainer.model, optimizers, loader, options)

    def before_callbacks(self, state: Any) -> None:
        super().before_callbacks(state)
        if self._is_over(state) and not self._loop.is_leaving:
            self._finish(FinishReason.LAST_STEP)

    def on_epoch_end(self, args: Any, state: Any, control: Any, **given: Any) -> None:
        super().on_epoch_end(args, state, control, **given)
        if self.node is None or self._is_passing:
            return
        if self._is_over(state) or self._loop.driver.last_pass_has_ended:
            self._request_last_checkpoint(args, state, control)
            if self._finish(FinishReason.LAST_EPOCH):
                control.should_save |= self._memory.saved_at == state.global_step  # again, with the run's model

    def _finish(self, reason: FinishReason) -> bool:
        """Let the nodes agree on their final model, and return whether they have done so in this call.

        If the last evaluation or a callback may still choose the model, the nodes agree in `on_train_end`.
        """
        may_choose = self._keeps_best or self._args.load_best_model_at_end or self._may_load_average()
        return not may_choose and self._loop.driver.finish(reason)

    def _may_load_average(self) -> bool:
        """Return whether a callback may replace the weights when training ends, for example by their moving average."""
        others = (callback for callback in self._trainer.callback_handler.callbacks if callback is not self)
        acting = [callback for callback in others if type(callback).on_train_end is not TrainerCallback.on_train_end]
        return keeps_weights(acting, self._trainer.model)
