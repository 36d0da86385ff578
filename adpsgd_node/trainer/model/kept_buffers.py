"""Undo what the forward passes of a no-op step do to the model's buffers, such as BatchNorm's statistics."""

from __future__ import annotations

import torch
from torch import nn

MAX_ELEMENTS = 1 << 24
"""Larger buffers are not copied: they are tables or quantized weights, which no forward pass changes."""


class KeptBuffers:
    """A copy of a model's buffers, in host memory."""

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        self._values: dict[str, torch.Tensor] = {}

    def __bool__(self) -> bool:
        return bool(self._values)

    def keep(self) -> None:
        """Copy the buffers that hold statistics: those of floating-point numbers, and counters."""
        self._values = {
            name: buffer.detach().to("cpu", copy=True)
            for name, buffer in self._model.named_buffers()
            if type(buffer) is torch.Tensor
            and buffer.layout is torch.strided
            and not buffer.is_meta
            and buffer.numel() <= (MAX_ELEMENTS if buffer.is_floating_point() else 1)
        }

    def restore(self) -> None:
        """Write the copy back; does nothing without one."""
        for name, buffer in self._model.named_buffers() if self._values else ():
            kept = self._values.get(name)
            # An expanded view or a tensor made in inference mode cannot be written to, and so has not changed either.
            if kept is not None and kept.shape == buffer.shape and not torch.equal(kept, buffer.cpu()):
                buffer.data.copy_(kept)

    def forget(self) -> None:
        """Drop the copy."""
        self._values = {}
