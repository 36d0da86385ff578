"""Find the loss of an unchanged loop: the scalars that it calls `backward()` on, summed over each step.

The sum is the loss of a step that accumulates gradients, as such a loop divides each part by their number. Reading a
tensor waits for the device, so the losses are kept, and their mean is read about once a second.
"""

from __future__ import annotations

import functools
import math
import time
from collections import defaultdict
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

READ_EVERY_S = 1.0
MAX_KEPT = 1024
"""Most losses that are kept. Fast loops have more in a second; then the mean is that of the first steps."""
_UNSCALED = "_adpsgd_unscaled"
"""Attribute of a result of `GradScaler.scale` with the loss that it was made from."""


class BackwardLoss:
    """The losses since their mean was last read."""

    def __init__(self) -> None:
        self._of_step: list[Tensor] = []
        self._kept: list[Tensor] = []
        self._steps = 0
        """Number of steps whose losses are in `_kept`."""
        self._read_at = -math.inf

    def install(self, not_compiled: Callable[[Callable[..., Any]], Callable[..., Any]]) -> None:
        """Patch `GradScaler`, whose factor is no part of the loss. not_compiled: excludes a function from compiling."""
        scale, update = torch.amp.GradScaler.scale, torch.amp.GradScaler.update

        @functools.wraps(scale)
        @not_compiled
        def scaled(scaler: Any, outputs: Any) -> Any:
            result = scale(scaler, outputs)
            if isinstance(result, Tensor) and result is not outputs:
                setattr(result, _UNSCALED, outputs.detach())
            return result

        @functools.wraps(update)
        @not_compiled
        def updated(scaler: Any, *given: Any, **named: Any) -> None:
            update(scaler, *given, **named)
            self._of_step.clear()  # if the scaler has skipped the step, its losses must not add to those of the next

        torch.amp.GradScaler.scale, torch.amp.GradScaler.update = scaled, updated  # type: ignore[method-assign]

    def backward(self, tensors: Any, gradients: Any) -> None:
        """Note a backward pass from `tensors`. If the script gives their `gradients`, they are no losses."""
        if gradients is not None or len(self._of_step) >= MAX_KEPT:
            return
        for one in tensors if isinstance(tensors, list | tuple) else [tensors]:
            if type(one) is Tensor and one.numel() == 1:
                self._of_step.append(getattr(one, _UNSCALED, one).detach())

    def step(self, *, counts: bool) -> float | None:
        """Note the end of a step; return the mean loss of the latest steps if it is time for that, else None.

        counts: False for a no-op step, whose loss may be that of an untrained model.
        """
        losses, self._of_step = self._of_step, []
        if counts and losses and len(self._kept) < MAX_KEPT:
            self._kept += losses
            self._steps += 1
        return self.read() if time.monotonic() - self._read_at >= READ_EVERY_S else None

    def read(self) -> float | None:
        """Return the mean loss of the steps since the last call; None if there was none."""
        if not self._steps:
            return None
        by_device = defaultdict[torch.device, list[Tensor]](list)
        for loss in self._kept:
            by_device[loss.device].append(loss.reshape(()))
        mean = sum(torch.stack(losses).float().sum().item() for losses in by_device.values()) / self._steps
        self._kept, self._steps, self._read_at = [], 0, time.monotonic()
        return mean
