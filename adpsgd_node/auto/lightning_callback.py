"""Provide the callback that `--auto` gives a Trainer of Lightning."""

from __future__ import annotations

from typing import Any

from adpsgd_node.auto.trainer_join import join_trainer
from adpsgd_node.core.loop.finish import FinishReason
from adpsgd_node.integrations.kept_weights import keeps_weights
from adpsgd_node.integrations.lightning import AdpsgdCallback
from adpsgd_node.integrations.lightning_package import callbacks_of, has_own_hook
from adpsgd_node.trainer.node import Node, loop_of


class AutoCallback(AdpsgdCallback):
    """Extends `AdpsgdCallback` for a script that knows nothing of the run.

    This callback logs what the run trains. It also finishes the node before the last validation and checkpoint, so that
    these have the model on which the nodes have agreed.
    """

    def _join(self, model: Any, optimizers: list[Any], loader: Any, options: dict[str, Any]) -> Node:
        return join_trainer("lightning", model, optimizers, loader, options)

    def on_train_batch_end(self, trainer: Any, *given: Any, **named: Any) -> None:
        super().on_train_batch_end(trainer, *given, **named)
        if self.node is not None and not self._has_trained and loop_of(self.node).driver.last_pass_has_ended:
            trainer.should_stop = True
            if not _may_load_average(trainer):  # else the nodes agree on their averages, in `on_train_end`
                loop_of(self.node).driver.finish(FinishReason.LAST_EPOCH)


def _may_load_average(trainer: Any) -> bool:
    """Return whether a callback may replace the weights when training ends, for example by their moving average."""
    own = [callback for callback in trainer.callbacks if has_own_hook(callback, "on_train_end")]
    averaging = callbacks_of(trainer, "WeightAveraging", "StochasticWeightAveraging")
    return bool(averaging) or keeps_weights(own, trainer.lightning_module)
