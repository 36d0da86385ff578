"""Provide the callback that `--auto` gives a Trainer of Transformers."""

from __future__ import annotations

from typing import Any

from transformers.trainer_callback import PrinterCallback, ProgressCallback, TrainerCallback

from adpsgd_node.auto.trainer_join import join_trainer, keeps_weights
from adpsgd_node.core.loop.finish import FinishReason
from adpsgd_node.integrations.transformers import AdpsgdCallback
from adpsgd_node.trainer.node import Node, loop_of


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
        callbacks[:] = RunEpoch(self), *callbacks, self
        callbacks.sort(key=lambda callback: isinstance(callback, PrinterCallback | ProgressCallback))

    def _join(self, model: Any, optimizers: list[Any], loader: Any, options: dict[str, Any]) -> Node:
        del model  # a library such as SetFit shows the callbacks its own wrapper, which is no module
        return join_trainer("transformers", self._trainer.model, optimizers, loader, options)

    def on_epoch_end(self, args: Any, state: Any, control: Any, **given: Any) -> None:
        super().on_epoch_end(args, state, control, **given)
        if self.node is not None and (loop_of(self.node).driver.last_pass_has_ended or self.node.should_stop):
            self._request_last_checkpoint(args, state, control)
            # If the last evaluation or a callback may still choose the model, the nodes agree in `on_train_end`.
            if not self._keeps_best and not self._may_load_average():
                loop_of(self.node).driver.finish(FinishReason.LAST_EPOCH)
                control.should_save |= self._memory.saved_at == state.global_step  # again, with the run's model

    def _may_load_average(self) -> bool:
        """Return whether a callback may replace the weights when training ends, for example by their moving average."""
        others = (callback for callback in self._trainer.callback_handler.callbacks if callback is not self)
        acting = [callback for callback in others if type(callback).on_train_end is not TrainerCallback.on_train_end]
        return keeps_weights(acting, self._trainer.model)


class RunEpoch(TrainerCallback):  # type: ignore[misc]
    """Shows the run's epoch to the script's own callbacks. The Trainer's value counts only this node's batches."""

    def __init__(self, joining: AdpsgdCallback) -> None:
        self._joining = joining

    def on_step_end(self, args: Any, state: Any, control: Any, **given: Any) -> None:
        del args, control, given
        if (node := self._joining.node) is not None:
            state.epoch = loop_of(node).progress().epoch or state.epoch
