"""One of several ranks that train in step, as DistributedDataParallel and `fully_shard` do, with known gradients."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterable
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import adpsgd_node
from gpu.known import STEPS, gradient, largest_error, part_sizes, start_values

__all__ = ["ranks"]

STEP_S = 0.01
ALLOWED = 2e-4


class Weighted(nn.Module):
    """Sums up its parameters with given weights, which thus are their gradients."""

    def __init__(self, parts: Iterable[torch.Tensor]) -> None:
        super().__init__()
        self.parts = nn.ParameterList([nn.Parameter(part) for part in parts])

    def forward(self, weights: list[torch.Tensor]) -> torch.Tensor:
        return torch.stack([(part * weight).sum() for part, weight in zip(self.parts, weights, strict=True)]).sum()


def ranks(
    device: str, node: str, elements: int, *, sharded: bool, meet: Callable[[str], None], made: Callable[[], float]
) -> dict[str, object]:
    """Train as this rank of `node`; each rank has a GPU of its own if there are enough.

    sharded: among the ranks, by `fully_shard`. meet: waits for the other node. made: counts the node's exchanges.
    """
    rank, count = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
    backend = "gloo"
    if device == "cuda" and torch.cuda.device_count() >= count:
        device, backend = f"cuda:{rank}", "nccl"
        torch.cuda.set_device(rank)
    dist.init_process_group(backend)
    sizes = part_sizes(elements)
    start = [start_values(size, torch.float32) for size in sizes]
    model = Weighted([values.to(device, copy=True) for values in start])
    parallel: nn.Module = _shard(model, device, count) if sharded else DistributedDataParallel(model)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    joined = adpsgd_node.join(model, optimizer, batch_size=1)
    share = 2 * (rank + 1) / (count + 1)  # the ranks' gradients differ, and are right on average
    weights = [(share * gradient(node, size)).to(device) for size in sizes]
    meet("joined")
    for _ in range(STEPS[node]):
        optimizer.zero_grad()
        parallel(weights).backward()
        optimizer.step()
        time.sleep(STEP_S)  # a step's computing
    exchanges = made()
    meet("stepped")
    joined.finish()
    error = largest_error(start, [_whole(part) for part in model.parts])
    dist.destroy_process_group()
    found = {"backend": backend, "ranks": count, "largest error": error, "allowed": ALLOWED, "exchanges": exchanges}
    return {**found, "ok": error < ALLOWED and exchanges > 0}


def _shard(model: nn.Module, device: str, count: int) -> nn.Module:
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    fully_shard(model, mesh=init_device_mesh(device.partition(":")[0], (count,)))
    return model


def _whole(part: Any) -> torch.Tensor:
    """Return the whole of a parameter, if it is sharded among the ranks; all of them must call this."""
    whole: torch.Tensor = part.full_tensor() if hasattr(part, "full_tensor") else part
    return whole
