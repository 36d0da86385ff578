"""Access the tensors of a model that are not exchanged, and detect when they change."""

from __future__ import annotations

import contextlib
from dataclasses import dataclass

import torch
from torch import nn

from adpsgd_node.errors import TrainerError
from adpsgd_node.trainer.device.reader import host_parts

SAMPLES = 1024
"""Elements compared to detect changes that autograd's version counter misses, as through `.data`."""


@dataclass(frozen=True, slots=True)
class FrozenTensor:
    """A tensor of `state_dict` that is not exchanged, and where the model keeps it."""

    name: str
    model: nn.Module
    is_parameter: bool
    whole: torch.Tensor | None = None
    """A copy with the rows of all ranks, if the model has only this one's; it is frozen, so the copy stays right."""

    def current(self) -> torch.Tensor:
        """Return the tensor that the model has under this name now. Raises `TrainerError` if it was removed."""
        if self.whole is not None:
            return self.whole
        path, _, slot = self.name.rpartition(".")
        with contextlib.suppress(AttributeError):  # a module was removed
            owner = self.model.get_submodule(path)
            found = owner._parameters.get(slot) if self.is_parameter else owner._buffers.get(slot)
            if found is not None:
                return found.detach()
        made = self.model.state_dict().get(self.name)  # added by a hook of the model
        if not isinstance(made, torch.Tensor):
            raise TrainerError(
                f"{self.name} was removed from the model after join(): change the model before join() instead"
            )
        return made

    def put(self, value: torch.Tensor) -> None:
        """Replace a buffer by a value of another shape."""
        path, _, slot = self.name.rpartition(".")
        with contextlib.suppress(AttributeError):  # a module was removed
            owner = self.model.get_submodule(path)
            if (before := owner._buffers.get(slot)) is not None:
                owner._buffers[slot] = value.to(before.device, before.dtype, copy=True)

    @property
    def counts_batches(self) -> bool:
        """Whether it is BatchNorm's `num_batches_tracked`, which follows the run."""
        path, _, slot = self.name.rpartition(".")
        if slot != "num_batches_tracked":
            return False
        with contextlib.suppress(AttributeError):  # a module was removed
            return isinstance(self.model.get_submodule(path), nn.modules.batchnorm._NormBase)
        return False


def sample(tensor: torch.Tensor, count: int) -> bytes:
    """Return the bytes of about `count` evenly spread elements; the strides do not change which ones."""
    step = -(-tensor.numel() // count)
    return b"".join(host_parts(tensor.reshape(-1)[::step]))


def fingerprint(tensor: torch.Tensor) -> object:
    """Return a value that changes when the tensor does: its address, autograd version and some of its elements."""
    if not tensor.numel():
        return None
    return tensor.data_ptr(), tensor._version, sample(tensor, SAMPLES)
