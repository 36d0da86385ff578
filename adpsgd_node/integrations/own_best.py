"""Warn a script whose framework chooses a best checkpoint among the evaluations of one node only."""

from __future__ import annotations

from adpsgd_node.integrations.warning import warn
from adpsgd_node.trainer.loop import Loop

__all__ = ["OwnBestWarning"]


class OwnBestWarning:
    """Warns once, unless this process has seen all of the run's training."""

    def __init__(self, loop: Loop, chooser: str, advice: str) -> None:
        """chooser: what chooses the checkpoint, in the script's words. advice: how to get the run's best model."""
        self._loop = loop
        self._began_late = loop.progress().samples > 0
        self._message: str | None = (
            f"{chooser} chooses the best checkpoint only among the evaluations that this node has made since its "
            f"start. If the script loads that checkpoint, each node has another model and reports other results. "
            f"{advice}"
        )

    def chose(self) -> None:
        """Note that the framework has compared an evaluation with the earlier ones."""
        if self._message is not None and (self._began_late or self._loop.progress().nodes > 1):
            message, self._message = self._message, None
            warn(message)
