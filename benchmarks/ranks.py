"""Measure what being a node costs a script with several ranks: its steps, and the memory of each rank.

Start a partner first, which trains until it is stopped, and then the ranks, which print the result:

    adpsgd-node up --name partner --listen 127.0.0.1:7400 benchmarks/ranks.py
    adpsgd-node up --name ranks --listen 127.0.0.1:0 --seeds 127.0.0.1:7400 --ranks 2 benchmarks/ranks.py

With --fsdp, the ranks shard the model. Each step lasts 100 ms, most of which a rank sleeps, as if a GPU computed.
"""

from __future__ import annotations

import argparse
import re
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import adpsgd_node
from adpsgd_node.trainer.ranks.rank import this_rank

STEP_S = 0.1
TURNS = 3


def train(model: nn.Module, optimizer: torch.optim.Optimizer, inputs: torch.Tensor, steps: int) -> float:
    """Make so many steps; return how many that are in a second."""
    began = time.monotonic()
    for _ in range(steps):
        until = time.monotonic() + STEP_S
        optimizer.zero_grad()
        model(inputs).square().mean().backward()
        time.sleep(max(0.0, until - time.monotonic()))  # computing, emulated
        optimizer.step()
    return steps / (time.monotonic() - began)


def memory_mib() -> tuple[int, int]:
    """Return this process's own memory, and what it has mapped of memory that processes share."""
    status = Path("/proc/self/status").read_text()
    own, shared = (re.search(rf"{name}:\s+(\d+)", status) for name in ("RssAnon", "RssShmem"))
    assert own is not None
    assert shared is not None
    return int(own[1]) >> 10, int(shared[1]) >> 10


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--width", type=int, default=512)
    parser.add_argument("--layers", type=int, default=2)
    parser.add_argument("--fsdp", action="store_true")
    parser.add_argument("--steps", type=int, default=60, help="in each of six turns")
    given = parser.parse_args()
    steps = given.steps
    torch.set_num_threads(1)
    torch.manual_seed(0)
    rank = this_rank()
    model: nn.Module = nn.Sequential(*(nn.Linear(given.width, given.width) for _ in range(given.layers)))
    inputs = torch.randn(8, given.width)
    parallel = model
    if rank is not None:
        dist.init_process_group("gloo")
        if given.fsdp:
            for layer in (*model.children(), model):
                fully_shard(layer, mesh=init_device_mesh("cpu", (rank.count,)))
        else:
            parallel = DistributedDataParallel(model)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-5)
    train(parallel, optimizer, inputs, -(-steps // 5))  # warms up
    before = memory_mib()
    alone = [train(parallel, optimizer, inputs, steps)] if rank is not None else []
    node = adpsgd_node.join(model, optimizer, batch_size=8)
    while rank is None and not node.should_stop:
        train(parallel, optimizer, inputs, 1)
    if rank is None:
        return
    train(parallel, optimizer, inputs, -(-steps // 5))
    joined = [train(parallel, optimizer, inputs, steps) for _ in range(TURNS)]
    after = memory_mib()
    node.detach()
    alone += [train(parallel, optimizer, inputs, steps) for _ in range(TURNS - 1)]
    speeds = [", ".join(f"{rate:.2f}" for rate in rates) for rates in (joined, alone)]
    print(f"rank {rank.number}: {sum(joined) / sum(alone):.1%} of the steps without a node", flush=True)
    print(f"steps per second: {speeds[0]} with it, {speeds[1]} without", flush=True)
    print(
        f"own memory: {before[0]} MiB before, {after[0]} MiB with it; {after[1] - before[1]} MiB are the node's",
        flush=True,
    )


if __name__ == "__main__":
    main()
