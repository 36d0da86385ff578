"""Copy rank 0's model to the other ranks through a file in memory, which is freed once the last one has read it.

This covers all parameters and buffers, also frozen ones and those that no checkpoint has, in their own dtype: the
replicas are equal bit by bit. What `fully_shard` has sharded is left out.
"""

from __future__ import annotations

import mmap
import os
from collections.abc import Iterator, Sequence

import torch
from torch import nn

from adpsgd_node.errors import ModelError
from adpsgd_node.system.memory_file import memory_file
from adpsgd_node.trainer.device.reader import host_parts
from adpsgd_node.trainer.model.sharded import is_sharded

ALIGNMENT = 64
"""Each tensor begins at a multiple of this many bytes."""


def copy_model(model: nn.Module) -> int:
    """Copy the model to a new file in memory, and return its descriptor."""
    fd = memory_file("adpsgd-replica")
    places = list(_places(model))
    os.ftruncate(fd, _size(places))
    for tensor, at in places:
        for part in host_parts(tensor):
            at += os.pwrite(fd, part, at)
    return fd


def load_copy(model: nn.Module, fd: int) -> None:
    """Load what `copy_model` has copied in another rank, and close the descriptor. Raises `ModelError`."""
    places = list(_places(model))
    try:
        if os.fstat(fd).st_size != _size(places):
            raise ModelError(
                "the parameters and buffers of this rank have other shapes than those of rank 0: let all ranks of the "
                "script create the same model"
            )
        memory = mmap.mmap(fd, 0)
    finally:
        os.close(fd)
    with torch.no_grad():
        for tensor, at in places:
            if tensor.numel():
                stored = torch.frombuffer(memory, dtype=tensor.dtype, count=tensor.numel(), offset=at)
                tensor.detach().copy_(stored.view(tensor.shape))


def _size(places: Sequence[tuple[torch.Tensor, int]]) -> int:
    """Return the size of the file; at least 1, as an empty one cannot be mapped."""
    return max(1, places[-1][1] + places[-1][0].nbytes) if places else 1


def _places(model: nn.Module) -> Iterator[tuple[torch.Tensor, int]]:
    """Yield each parameter and buffer with its offset in the file."""
    at = 0
    for tensor in (*model.parameters(), *model.buffers()):
        if not is_sharded(tensor):
            yield tensor, at
            at += -(-tensor.nbytes // ALIGNMENT) * ALIGNMENT
