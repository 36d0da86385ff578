"""Find the steps of a fused optimizer that a `GradScaler` has skipped, without waiting for the device."""

from __future__ import annotations

from collections import deque

import torch

from adpsgd_node.trainer.device.copy_engine import out_of_memory
from adpsgd_node.trainer.device.readback import Readback


class SkippedSteps:
    """Keeps the steps that one fused optimizer has skipped, because gradients were not finite, from being counted.

    `torch.amp.GradScaler.step` passes its `found_inf` tensor to a fused optimizer, whose `step()` then changes nothing
    and returns as usual. On a GPU, reading `found_inf` at once would make the script wait for the device. So the tensor
    is copied without blocking, and is read at a later step. The skipped step has been counted by then, and a later step
    is left uncounted in its place.
    """

    def __init__(self) -> None:
        self._under_way = deque[Readback]()
        self._excess = 0
        """Number of skipped steps that were counted, and for which no later step has been left uncounted yet."""

    def counts(self, optimizer: torch.optim.Optimizer) -> bool:
        """Return whether to count the step that has just ended."""
        if "found_inf" in optimizer.__dict__ and isinstance(found := optimizer.__dict__["found_inf"], torch.Tensor):
            try:
                self._under_way.append(Readback([found.reshape(1)]))
            except RuntimeError as error:
                # A lack of memory here can only make a step be miscounted, which is no reason to end the script.
                if not out_of_memory(error):
                    raise
        while self._under_way and self._under_way[0].has_arrived:
            self._excess += bool(self._under_way.popleft().values()[0][0])
        if self._excess:
            self._excess -= 1
            return False
        return True
