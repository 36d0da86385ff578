"""Keep a script that resumes too early from changing its optimizer's settings a second time.

A script that computes its epoch from its own node's steps, as by `count // len(loader)`, begins before the epoch of its
checkpoint. The optimizer that it has loaded has had the changes of the epochs in between, which the script now replays.
"""

from __future__ import annotations

from adpsgd_node.auto.counters.site import Site
from adpsgd_node.trainer.checkpoint.optimizer_state import loaded_of
from adpsgd_node.trainer.loop import Loop


def keep_loaded_settings(loop: Loop, epochs: Site | None) -> None:
    """Give the optimizers their loaded settings back just before the script begins the epoch of its checkpoint.

    Call it at the script's first step. epochs: the variable of its loop over epochs; None if it has none.
    """
    saved_epochs = loop.restored.saved_rounds
    if epochs is None or loop.passes.epoch >= saved_epochs:
        return

    def after_round() -> None:
        if loop.passes.epoch + 1 < saved_epochs:
            return
        epochs.after_round = None
        # A scheduler that was called before the first pass has set the rate of the checkpoint's epoch already.
        keeps_rates = loop.rates.moves_within_epochs or loop.place.evidence.scheduler_position > saved_epochs
        for optimizer in loop.training.optimizers:
            for group, settings in zip(optimizer.param_groups, loaded_of(optimizer), strict=False):
                group.update({key: value for key, value in settings.items() if key != "lr" or not keeps_rates})

    epochs.after_round = after_round
