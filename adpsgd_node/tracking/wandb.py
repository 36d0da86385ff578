"""Send curves to Weights & Biases, as one run per node, grouped by the name of the training run."""

from __future__ import annotations

from pathlib import Path

import wandb

from adpsgd_node.tracking.tracker import Point, TrackedNode

STEP = "step"
"""The metric on the x axis of all curves. W&B's own step cannot decrease, but that of a run does when all nodes restart
from their last checkpoints."""
_TAKEN = (STEP, "_step", "_runtime", "_timestamp")
"""Names that the x axis and W&B use. A value that the script logs under one of them gets the prefix `script/`."""


class WandbTracker:
    """The W&B run of one node. W&B's own variables set project and account (`WANDB_PROJECT`, `WANDB_API_KEY`, ...)."""

    def __init__(self, node: TrackedNode) -> None:
        self._run = wandb.init(
            group=node.run,
            name=node.node,
            id=node.identity,
            resume="allow",
            settings=wandb.Settings(console="off", silent=True),
        )
        self._run.define_metric(STEP, hidden=True)
        self._run.define_metric("*", step_metric=STEP)

    @property
    def place(self) -> str:
        if self._run.offline:
            return f"curves are kept on this machine; run `wandb sync {Path(self._run.dir).parent}` to upload them"
        return f"curves are at {self._run.url}"

    def add(self, point: Point) -> None:
        values = {f"script/{name}" if name in _TAKEN else name: value for name, value in point.values.items()}
        self._run.log({**values, STEP: point.step})

    def close(self) -> None:
        self._run.finish()
