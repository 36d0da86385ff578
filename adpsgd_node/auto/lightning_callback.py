"""Provide the callback that `--auto` gives a Trainer of Lightning."""

from __future__ import annotations

import contextlib
from typing import Any

from adpsgd_node.auto.trainer_join import join_trainer
from adpsgd_node.auto.trainings.sequence import UnsharedError
from adpsgd_node.integrations.lightning import AdpsgdCallback
from adpsgd_node.trainer.node import Node


class AutoCallback(AdpsgdCallback):
    """Extends `AdpsgdCallback` for a script that knows nothing of the run: it logs what the run trains."""

    def on_train_start(self, trainer: Any, pl_module: Any) -> None:
        with contextlib.suppress(UnsharedError):  # without a node, the callback does nothing
            super().on_train_start(trainer, pl_module)

    def _join(self, model: Any, optimizers: list[Any], loader: Any, options: dict[str, Any]) -> Node:
        return join_trainer("lightning", model, optimizers, loader, options)
