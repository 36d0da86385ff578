"""Find the loss that a node reports for an unchanged loop, from the script's backward passes."""

from __future__ import annotations

import math
import time
from typing import Any

import torch
from torch import Tensor

from adpsgd_node.system.patches import Patch
from adpsgd_node.trainer.compiler import not_compiled

READ_EVERY_S = 1.0
"""Least time between two readings of the loss."""
_UNSCALED = "_adpsgd_unscaled"
"""Name of the attribute in which a result of `GradScaler.scale` keeps the loss from before the scaling."""


class BackwardLoss:
    """Finds the loss of an unchanged loop: the scalars on which it calls `backward()`, summed over each step.

    The sum is right for a step that accumulates gradients, as such a loop divides each partial loss by the number of
    parts. The mean of these sums is reported about once a second. A loss on a device is added up there, and its mean
    stays a tensor, as reading it would wait for the device.

    The script's own tensor is never kept: with CUDA graphs, the next call of a compiled model overwrites it.
    """

    def __init__(self) -> None:
        self._of_step: float | Tensor | None = None
        """The sum of the current step's losses; None if it has none yet."""
        self._total: float | Tensor = 0.0
        """The sum over the steps that have ended since the last reading."""
        self._steps = 0
        """Number of steps in `_total`."""
        self._read_at = -math.inf

    def install(self) -> None:
        """Patch `GradScaler`, so that its scale factor does not become part of the reported loss."""
        scale, update = torch.amp.GradScaler.scale, torch.amp.GradScaler.update

        @Patch.GRAD_SCALER.over(torch.amp.GradScaler, "scale")
        @not_compiled
        def scaled(scaler: Any, outputs: Any) -> Any:
            result = scale(scaler, outputs)
            if isinstance(result, Tensor) and result is not outputs:
                setattr(result, _UNSCALED, outputs.detach())
            return result

        @Patch.GRAD_SCALER.over(torch.amp.GradScaler, "update")
        @not_compiled
        def updated(scaler: Any, *args: Any, **kwargs: Any) -> None:
            update(scaler, *args, **kwargs)
            self._of_step = None  # if the scaler has skipped the step, its losses must not add to those of the next

    def backward(self, tensors: Any, gradients: Any, weight: float = 1.0) -> None:
        """Note a backward pass from `tensors`. If the script passes `gradients` for them, the tensors are no losses.

        weight: that of a backward pass in a divided step.
        """
        if gradients is not None:
            return
        for one in tensors if type(tensors) in (list, tuple) else [tensors]:
            loss: Any = getattr(one, _UNSCALED, one)
            if type(loss) is not Tensor:
                loss = _without_subclass(loss)
            if loss is not None and loss.numel() == 1 and not loss.is_meta:
                if weight != 1:
                    loss = loss.detach() * weight
                if loss.is_cpu and self._of_step is None:
                    self._of_step = loss.item()
                else:
                    self._of_step = _sum(self._of_step, loss.item() if loss.is_cpu else loss.detach().float())

    def step(self, *, counts: bool) -> float | Tensor | None:
        """Note the end of a step. Return the mean loss of the latest steps if a reading is due, else None.

        counts: False for a no-op step, whose loss may be that of an untrained model.
        """
        loss, self._of_step = self._of_step, None
        if counts and loss is not None:
            self._total = _sum(self._total, loss)
            self._steps += 1
        return self.read() if time.monotonic() - self._read_at >= READ_EVERY_S else None

    def read(self) -> float | Tensor | None:
        """Return the mean loss of the steps since the last reading; None if there was no such step."""
        if not self._steps:
            return None
        mean = self._total / self._steps
        self._total, self._steps, self._read_at = 0.0, 0, time.monotonic()
        return mean


def _without_subclass(loss: object) -> Tensor | None:
    """Return the plain tensor behind a subclass that only adds metadata, as those of MONAI and fastai do; else None.

    A subclass with a dispatch of its own, such as `DTensor`, may hold a part of the value, or wait for other ranks.
    """
    if not isinstance(loss, Tensor) or type(loss).__torch_dispatch__ is not Tensor.__torch_dispatch__:
        return None
    return Tensor.as_subclass(loss, Tensor).detach()


def _sum(total: float | Tensor | None, part: float | Tensor) -> float | Tensor:
    """Return `total + part`, which is never the tensor `part` itself. The two may lie on different devices."""
    if type(total) is Tensor and type(part) is Tensor:
        part = part.to(total.device)
    return part + (0.0 if total is None else total)
