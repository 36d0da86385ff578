"""Give each Trainer of Transformers, and so of TRL, the callback of adpsgd-node."""

from __future__ import annotations

import functools
from types import ModuleType
from typing import Any

from adpsgd_node.auto.plain_loop import WATCH


def install(trainers: ModuleType, _run: str) -> None:
    """Patch `Trainer.train` of the module `transformers.trainer`."""
    train = trainers.Trainer.train

    @functools.wraps(train)
    def with_callback(trainer: Any, *given: Any, **named: Any) -> Any:
        # Not at the top: the script's own import of these modules may be what imports Transformers.
        from adpsgd_node.auto.transformers_callback import AutoCallback
        from adpsgd_node.integrations.transformers import AdpsgdCallback

        if WATCH.leave_to_framework(trainer.callback_handler.callbacks, AdpsgdCallback):
            AutoCallback().add_to(trainer)
        return train(trainer, *given, **named)

    trainers.Trainer.train = with_callback
