"""Find the part of a tensor that this rank holds, if `fully_shard` (FSDP2) has sharded it among the ranks."""

from __future__ import annotations

import math
from typing import Any

import torch
from torch import nn


def is_sharded(tensor: torch.Tensor) -> bool:
    """Return whether this is a `DTensor`, of which each rank holds a part."""
    return hasattr(tensor, "to_local")  # importing the class takes long, and most scripts do not need it


def local_part(tensor: torch.Tensor) -> torch.Tensor:
    """Return the part of a tensor that this rank holds, detached: all of it, or the rank's rows if it is sharded."""
    plain: torch.Tensor = tensor.to_local() if is_sharded(tensor) else tensor  # type: ignore[attr-defined]
    return plain.detach()


def own_rows(tensor: torch.Tensor) -> tuple[int, int]:
    """Return the range [first, last) of the rows of a sharded tensor that this rank holds."""
    mesh: Any = tensor.device_mesh  # type: ignore[attr-defined]
    rows = tensor.shape[0]
    part = -(-rows // mesh.size())  # as torch.chunk does
    first = min(rows, mesh.get_local_rank() * part)
    return first, min(rows, first + part)


def shard_like(value: torch.Tensor, tensor: torch.Tensor) -> torch.Tensor:
    """Return this rank's rows of the whole tensor `value`, as a `DTensor` that is sharded like `tensor`."""
    first, last = own_rows(tensor)
    rows = value[first:last].to(tensor.device, copy=True)
    sharded: torch.Tensor = type(tensor.data).from_local(  # type: ignore[attr-defined]
        rows,
        tensor.device_mesh,  # type: ignore[attr-defined]
        tensor.placements,  # type: ignore[attr-defined]
        run_check=False,
        shape=tensor.shape,
        stride=tensor.stride(),
    )
    return sharded


def own_elements(tensor: torch.Tensor) -> tuple[int, int]:
    """Return the range [first, last) of elements, in row-major order, that this rank holds."""
    if not is_sharded(tensor):
        return 0, tensor.numel()
    (first, last), width = own_rows(tensor), math.prod(tensor.shape[1:])
    return first * width, last * width


def division_problem(tensor: torch.Tensor) -> str:
    """Return why the way in which a tensor is sharded is not supported; empty if it is supported."""
    mesh: Any = tensor.device_mesh  # type: ignore[attr-defined]
    if mesh.ndim != 1 or not tensor.placements[0].is_shard(0):  # type: ignore[attr-defined]
        return "is sharded in another way than by rows over all ranks, as with tensor parallelism"
    first, last = own_elements(tensor)
    return "" if last - first == local_part(tensor).numel() else "is sharded unevenly"


def reshard(model: nn.Module) -> None:
    """Put the sharded parameters back into a model in which an evaluation has left unsharded ones.

    After a forward pass, `fully_shard` keeps the unsharded parameters of the outermost module for the backward pass. In
    an evaluation, no backward pass follows that would shard them again.
    """
    for module in model.modules():
        if any(kind.__name__ == "FSDPModule" for kind in type(module).__mro__):  # importing the class takes long
            module.reshard()  # type: ignore[operator]
