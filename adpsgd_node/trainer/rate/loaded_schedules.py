"""Keep a script from going twice through the part of a schedule that its own checkpoint has already.

A script may load its scheduler, and yet begin before the step of that checkpoint: at the start of the epoch, or where a
count of one node's steps puts it. Its steps up to the checkpoint are dry, but each one moves the scheduler.
"""

from __future__ import annotations

import copy
from collections.abc import Iterable
from typing import Any

from torch.optim.lr_scheduler import LRScheduler

from adpsgd_node.trainer.rate import schedule


class LoadedSchedules:
    """The schedulers of one script as it has loaded them."""

    def __init__(self, schedulers: Iterable[LRScheduler], saved_at: int, saved_counts: Iterable[int]) -> None:
        """Create it at the script's first step.

        saved_at: the position of the checkpoint. saved_counts: the steps and the epochs up to there.
        """
        counts = {count + early for count in saved_counts for early in (0, 1)}  # a call may precede the step
        self._saved_at, self._position = saved_at, 0
        self._loaded: list[tuple[LRScheduler, dict[str, Any], list[Any]]] = [
            (one, copy.deepcopy(one.state_dict()), [copy.copy(group["lr"]) for group in one.optimizer.param_groups])
            for one in schedulers
            if schedule.position(one) in counts
        ]

    def before_step(self, position: int, step_samples: int) -> None:
        """Load the schedulers again if this step follows the checkpoint. position: that at the end of the step."""
        before, self._position = self._position or position, position
        # After a jump, the script is where its own counter has put it, or has its schedulers from the node's record.
        if position - before > step_samples:
            self._loaded = []
        if position > self._saved_at:
            for scheduler, state, rates in self._loaded:
                scheduler.load_state_dict(state)
                schedule.write_rates(scheduler.optimizer, rates)
            self._loaded = []
