"""Patch Lightning, so that each Trainer gets the callback of adpsgd-node."""

from __future__ import annotations

import functools
from types import ModuleType
from typing import Any

from adpsgd_node.auto import lightning_ranks
from adpsgd_node.auto.plain_loop import WATCH


def install(lightning: ModuleType, run: str) -> None:
    """Patch `Trainer.fit` and the launcher of the package `lightning.pytorch` or `pytorch_lightning`."""
    fit = lightning.Trainer.fit

    @functools.wraps(fit)
    def with_callback(trainer: Any, *given: Any, **named: Any) -> Any:
        # Not at the top: the script's own import of these modules may be what imports Lightning.
        from adpsgd_node.auto.lightning_callback import AutoCallback
        from adpsgd_node.integrations.lightning import AdpsgdCallback

        if WATCH.leave_to_framework(trainer.callbacks, AdpsgdCallback):
            trainer.callbacks.append(AutoCallback())
        return fit(trainer, *given, **named)

    lightning.Trainer.fit = with_callback
    lightning_ranks.install(lightning, run)
