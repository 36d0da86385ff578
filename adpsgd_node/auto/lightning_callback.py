"""Provide the callback that `--auto` gives a Trainer of Lightning."""

from __future__ import annotations

from typing import Any

from adpsgd_node.auto.trainer_join import join_trainer
from adpsgd_node.integrations.lightning import AdpsgdCallback
from adpsgd_node.trainer.node import Node


class AutoCallback(AdpsgdCallback):
    """Extends `AdpsgdCallback` for a script that knows nothing of the run: it logs what the run trains."""

    def _join(self, model: Any, optimizers: list[Any], loader: Any, options: dict[str, Any]) -> Node:
        return join_trainer("lightning", model, optimizers, loader, options)
