"""Count the *extra* samples of a script's steps: the part of each step that does not advance the run.

With a gain below the number of nodes, a sample counts less than one (`core/gain.py`). The weight rests on estimates of
the other nodes' speed, which are wrong for a moment after a node has paused or died. So a step counts less only as far
as the other nodes have really made up for it. The run then never advances more slowly than this node would alone: an
epoch is complete after at most `len(loader)` batches, and a script never runs out of epochs before the run's end.
"""

from __future__ import annotations

from adpsgd_node.core.loop.passes import Pass, Run
from adpsgd_node.core.loop.steps import Steps


class ExtraSamples:
    """The extra samples of one script."""

    def __init__(self, steps: Steps) -> None:
        self._steps = steps
        self._owed = 0.0
        """Extra samples that wait for news of the other nodes' progress, and the fraction that rounding has left."""
        self._pass: Pass | None = None

    def of_step(self, samples: int, weight: float, run: Run) -> int:
        """Return how many extra samples to add after a step. run: the progress before that step."""
        steps, this = self._steps, self._steps.passes.current
        if weight >= 1 or this is not self._pass:
            self._owed, self._pass = self._owed % 1, this
        self._owed += (1 - weight) * samples
        alone = steps.samples  # where the run would be if this node had trained alone
        if this is not None and (shape := this.shape) is not None and not shape.endless and not this.form.whole:
            alone = this.epoch * shape.size + min(shape.size, this.counted * shape.batch)
        extra = max(0, min(int(self._owed), run.progress + samples - alone, samples))
        self._owed -= extra
        return extra
