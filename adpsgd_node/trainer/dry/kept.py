"""Keep the tensors of a real iteration for the dry ones after it, without raising the peak of the device's memory.

A small tensor is copied. A large one is kept by reference, and is lost if the script changes it in place. Memory peaks
in the backward pass, so large activations have a budget. One beyond that is kept only if the script itself still has it
after the backward pass.
"""

from __future__ import annotations

import resource
import weakref

import torch
from torch import Tensor

from adpsgd_node.trainer.dry.deferred import Deferred

SMALL_BYTES = 1 << 20
"""A tensor up to this size is copied."""
BUDGET_PART = 0.02
"""Part of the peak of a device's memory that an iteration's large activations may keep alive in its backward pass."""


def is_large(tensor: Tensor) -> bool:
    """Return whether a tensor is too large to copy, and is plain enough for its changes in place to be counted."""
    is_plain = type(tensor) is Tensor and tensor.layout is torch.strided and not tensor.is_nested
    return is_plain and tensor.nbytes > SMALL_BYTES and not tensor.is_inference()


def budget_of(device: torch.device) -> int:
    """Return how many bytes of large activations may be kept on a device."""
    if device.type == "cpu":
        return int(BUDGET_PART * 1024 * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss)
    peak = getattr(torch.get_device_module(device), "max_memory_allocated", None)
    return int(BUDGET_PART * peak(device)) if peak else 0


class Kept:
    """One tensor, as it was when a call got or returned it."""

    __slots__ = ("_tensor", "_version", "_weak", "device", "dtype", "is_large", "requires_grad", "shape")

    def __init__(self, tensor: Tensor, *, copies: bool = False, is_weak: bool = False) -> None:
        """copies: whether to copy a large tensor, too. is_weak: whether a large tensor is beyond the budget."""
        self.shape = None if tensor.is_nested else tensor.shape
        self.dtype, self.device, self.requires_grad = tensor.dtype, tensor.device, tensor.requires_grad
        self.is_large = is_large(tensor)
        self._weak = weakref.ref(tensor) if self.is_large and is_weak else None
        self._version = tensor._version if self.is_large and (is_weak or not copies) else None
        self._tensor: Tensor | None = None
        if self._weak is None:
            self._tensor = tensor.detach().clone() if self._version is None else tensor.detach()

    def hold(self) -> None:
        """Keep a tensor beyond the budget if the script still has it. Call this after the backward pass."""
        if self._weak is not None and (tensor := self._weak()) is not None:
            self._tensor = tensor.detach()
        self._weak = None

    @property
    def is_changed(self) -> bool:
        """Whether the script has changed the tensor in place."""
        return self._tensor is not None and self._version not in (None, self._tensor._version)

    def get(self) -> Tensor | None:
        """Return the tensor, which must not be changed; None if it is lost."""
        if self._version is None or self._tensor is None:
            return self._tensor
        return self._tensor if self._version == self._tensor._version else None

    def is_like(self, tensor: Tensor) -> bool:
        """Return whether a tensor has the same shape and type."""
        if self.shape is None or self.dtype != tensor.dtype or self.requires_grad != tensor.requires_grad:
            return False
        return self.shape == tensor.shape and self.device == tensor.device

    def equals(self, tensor: Tensor) -> bool:
        """Return whether a tensor that `is_like` this one has the same values. On a GPU, that waits for the device."""
        if type(tensor) is Deferred:
            if tensor.is_repeated:
                return True
            tensor = tensor.value()
        if (own := self.get()) is None or own.layout is not tensor.layout:
            return False
        if own.layout is not torch.strided:
            own, tensor = own.to_sparse().coalesce(), tensor.to_sparse().coalesce()
            return torch.equal(own.indices(), tensor.indices()) and torch.equal(own.values(), tensor.values())
        is_same_memory = self._version is not None and type(tensor) is Tensor and own.is_set_to(tensor)
        return is_same_memory or torch.equal(own, tensor)
