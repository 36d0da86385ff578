"""Keep the tensors of a real iteration for the dry ones after it, without raising the peak of the device's memory.

A small tensor is copied. A large one is kept by reference, and is lost if the script changes it in place. Memory peaks
in the backward pass, so activations have a budget. One beyond that is kept only if the script itself still has it after
the backward pass.
"""

from __future__ import annotations

import math
import resource
import sys
import weakref

import torch
from torch import Tensor

TINY_BYTES = 1 << 12
"""A tensor up to this size, such as a loss, is copied whatever the budget."""
SMALL_BYTES = 1 << 20
"""A tensor up to this size is copied. The budget is never less."""
BUDGET_PART = 0.02
"""Part of the peak of a device's memory that an iteration's activations may keep alive in its backward pass."""
SAMPLED_ELEMENTS = 1024


class Kept:
    """One tensor, as it was when a call got or returned it."""

    __slots__ = (
        "_bytes",
        "_sample",
        "_tensor",
        "_version",
        "_weak",
        "device",
        "dtype",
        "is_large",
        "requires_grad",
        "shape",
    )

    def __init__(self, tensor: Tensor, *, copies: bool = False, shares: bool = False, is_weak: bool = False) -> None:
        """copies: whether to copy a large tensor, too. shares: whether to refer to a small one, too.

        is_weak: whether to keep the tensor only from `hold` on.
        """
        self.shape = None if tensor.is_nested else tensor.shape
        self.dtype, self.device, self.requires_grad = tensor.dtype, tensor.device, tensor.requires_grad
        self._bytes = _bytes_of(tensor)
        self.is_large = self._bytes > SMALL_BYTES
        self._weak = weakref.ref(tensor) if is_weak else None
        self._version = tensor._version if is_weak or shares or (self.is_large and not copies) else None
        self._tensor: Tensor | None = None
        self._sample: Tensor | None = None
        if not is_weak:
            self._tensor = tensor.detach().clone() if self._version is None else tensor.detach()

    def hold(self) -> None:
        """Keep a tensor beyond the budget if the script still has it. Call this after the backward pass."""
        if self._weak is not None and (tensor := self._weak()) is not None:
            self._tensor = tensor.detach()
        self._weak = None

    def take_sample(self) -> None:
        """Copy some elements. A script may refill its batch through numpy or `data`, which leaves no other trace."""
        assert self._tensor is not None, "it is not weak"
        self._sample = _some_elements(self._tensor).clone()

    @property
    def is_tiny(self) -> bool:
        """Whether the tensor is one that is never lost."""
        return self._bytes <= TINY_BYTES

    @property
    def is_shared(self) -> bool:
        """Whether the tensor is no copy, so that its changes in place are watched."""
        return self._version is not None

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
        if (own := self.get()) is None or own.layout is not tensor.layout:
            return False
        if own.layout is not torch.strided:
            own, tensor = own.to_sparse().coalesce(), tensor.to_sparse().coalesce()
            return torch.equal(own.indices(), tensor.indices()) and torch.equal(own.values(), tensor.values())
        if self._sample is not None and not torch.equal(self._sample, _some_elements(tensor)):
            return False
        is_same_memory = self._version is not None and type(tensor) is Tensor and _place_of(own) == _place_of(tensor)
        return is_same_memory or torch.equal(own, tensor)


class Budget:
    """Decides how each tensor of an iteration's calls is kept."""

    def __init__(self) -> None:
        self._weak: list[Kept] = []
        self._largest: Tensor | None = None
        """Without a backward pass, there is room for one activation beyond the budget, such as the logits."""
        self._bytes = 0
        self._limits: dict[torch.device, int] = {}

    def keep(self, tensor: Tensor, *, is_activation: bool, copies: bool, has_backward: bool) -> Kept:
        """copies: whether the script is known to change the tensor. has_backward: False in a dry iteration."""
        size = _bytes_of(tensor)
        if size <= TINY_BYTES:
            return Kept(tensor)
        is_overwritten = is_activation and has_cuda_graphs(tensor.device)
        copies |= is_overwritten
        # The backward pass of the first layer needs the batch anyway, so a reference to that costs no memory.
        is_free = not (is_activation or copies)
        if not (is_free and size > SMALL_BYTES) and self._fits(size, tensor.device):
            return Kept(tensor, copies=copies)
        if is_free:
            kept = Kept(tensor, shares=True)
            kept.take_sample()
            return kept
        is_largest = not has_backward and (self._largest is None or size >= self._largest.nbytes)
        if is_largest and copies and self._largest is None:
            self._largest = tensor
            return Kept(tensor, copies=True)
        kept = Kept(tensor, is_weak=True)
        if not is_overwritten:
            self._weak.append(kept)
            self._largest = tensor if is_largest else self._largest
        return kept

    def after_backward(self) -> None:
        while self._weak:
            self._weak.pop().hold()
        self._largest = None

    def _fits(self, size: int, device: torch.device) -> bool:
        if self._bytes + size > SMALL_BYTES:
            if device not in self._limits:
                self._limits[device] = int(BUDGET_PART * peak_of(device))
            if self._bytes + size > self._limits[device]:
                return False
        self._bytes += size
        return True


def peak_of(device: torch.device) -> int:
    """Return the most bytes that this process has used on a device; 0 if the device does not tell."""
    if device.type == "cpu":
        return 1024 * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    peak = getattr(torch.get_device_module(device), "max_memory_allocated", None)
    return int(peak(device)) if peak else 0


def has_cuda_graphs(device: torch.device) -> bool:
    """Return whether torch.compile replays CUDA graphs on a device. Each replay overwrites the outputs of the last."""
    trees = sys.modules.get("torch._inductor.cudagraph_trees")
    if trees is None or device.type != "cuda":
        return False
    return trees.get_manager(device.index, create_if_none_exists=False) is not None


def _bytes_of(tensor: Tensor) -> int:
    """Return the size of a tensor that is plain enough for its changes in place to be counted; else 0."""
    is_plain = type(tensor) is Tensor and tensor.layout is torch.strided and not tensor.is_nested
    return tensor.nbytes if is_plain and not tensor.is_inference() else 0


def _place_of(tensor: Tensor) -> tuple[int, tuple[int, ...]]:
    return tensor.data_ptr(), tensor.stride()


def _some_elements(tensor: Tensor) -> Tensor:
    """Return a view of a grid of elements."""
    in_each_dimension = math.ceil(SAMPLED_ELEMENTS ** (1 / tensor.ndim))
    return tensor[tuple(slice(None, None, length // in_each_dimension + 1) for length in tensor.shape)]
