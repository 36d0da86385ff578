"""Keep the tensors of a real iteration for the dry ones after it, without raising the peak of the device's memory.

A small tensor is copied. A large one is kept by reference, and is lost if the script changes it in place. Memory peaks
in the backward pass, so activations have a budget. One beyond that is kept only if the script itself still has it after
the backward pass.
"""

from __future__ import annotations

import math
import resource
import weakref

import torch
from torch import Tensor

from adpsgd_node.trainer.dry import cuda_graphs
from adpsgd_node.trainer.dry.comparisons import Pair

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

    def drop(self) -> None:
        """Release the tensor, which is then lost."""
        self._tensor = None

    def take_sample(self, tensor: Tensor) -> None:
        """Copy some elements of the tensor. A write through numpy, `data` or a custom kernel leaves no other trace."""
        self._sample = _some_elements(tensor.detach()).clone()

    def sampled(self) -> list[Pair]:
        """Return a pair that is equal unless the kept tensor was overwritten; nothing if that cannot be seen."""
        own = None if self._sample is None else self.get()
        return [] if own is None or self._sample is None else [(self._sample, _some_elements(own))]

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

    def pairs_with(self, tensor: Tensor) -> list[Pair] | None:
        """Return the pairs that are equal if a tensor that `is_like` this one has its values; None if it cannot."""
        if (own := self.get()) is None or own.layout is not tensor.layout:
            return None
        if own.layout is not torch.strided:
            own, tensor = own.to_sparse().coalesce(), tensor.to_sparse().coalesce()
            pairs = [(own.indices(), tensor.indices()), (own.values(), tensor.values())]
            return pairs if own._nnz() == tensor._nnz() else None
        pairs = [] if self._sample is None else [(self._sample, _some_elements(tensor))]
        is_same_memory = self._version is not None and type(tensor) is Tensor and _place_of(own) == _place_of(tensor)
        return pairs if is_same_memory else [*pairs, (own, tensor)]

    def equals(self, tensor: Tensor) -> bool:
        """Return whether a tensor that `is_like` this one has the same values. On a GPU, that waits for the device."""
        pairs = self.pairs_with(tensor)
        return pairs is not None and all(torch.equal(*pair) for pair in pairs)


class Budget:
    """Decides how each tensor of an iteration's calls is kept."""

    def __init__(self) -> None:
        self._weak: list[Kept] = []
        self._held: list[Kept] = []
        """The tensors beyond the budget, which the script itself had after the backward pass."""
        self._largest: Tensor | None = None
        """Without a backward pass, there is room for one activation beyond the budget, such as the logits."""
        self._bytes = 0
        self._limits: dict[torch.device, int] = {}

    def keep(self, tensor: Tensor, *, is_activation: bool, copies: bool, has_backward: bool) -> Kept:
        """copies: whether the script is known to change the tensor. has_backward: False in a dry iteration."""
        size = _bytes_of(tensor)
        if size <= TINY_BYTES:
            return Kept(tensor)
        is_overwritten = cuda_graphs.has_cuda_graphs(tensor.device)
        if is_overwritten and not is_activation:  # the batch, or the output of a frozen model
            return Kept(tensor, copies=True)
        copies |= is_overwritten
        # The backward pass of the first layer needs the batch anyway, so a reference to that costs no memory.
        is_free = not (is_activation or copies)
        is_largest = not has_backward and (self._largest is None or size >= self._largest.nbytes)
        if not (is_free and size > SMALL_BYTES) and self._fits(size, tensor.device):
            kept = Kept(tensor, copies=copies)
        elif is_free:
            kept = Kept(tensor, shares=True)
        elif is_largest and copies and self._largest is None:
            kept = Kept(tensor, copies=True)
            self._largest = kept.get()
        else:
            kept = Kept(tensor, is_weak=True)
            if is_overwritten:
                return kept
            self._weak.append(kept)
            self._largest = tensor if is_largest else self._largest
        if kept.is_shared or kept.is_large:
            kept.take_sample(tensor)
        return kept

    def after_backward(self) -> None:
        while self._weak:
            self._held.append(self._weak.pop())
            self._held[-1].hold()
        self._largest = None

    def release(self) -> None:
        """Release the tensors beyond the budget."""
        while self._held:
            self._held.pop().drop()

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
