"""Train a small model as one of several ranks, and log what this rank sees and has.

Ranks in step average their gradients, as in DistributedDataParallel. Free ranks use no collective: they compute the
same gradients by themselves, so that nothing but their node keeps them together, as when a GPU lags behind its host.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import os
import random
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, TensorDataset

import adpsgd_node

SIZE = 2_000
BATCH = 8


def digest(model: nn.Module) -> str:
    """Return a digest of the parameters; running statistics differ between steps, as with plain DDP."""
    whole = (each.full_tensor() if isinstance(each, DTensor) else each for each in model.parameters())
    content = b"".join(parameter.detach().numpy().tobytes() for parameter in whole)
    return hashlib.sha256(content).hexdigest()[:16]


def evaluate(model: nn.Module) -> None:
    """Run a forward pass alone, after which `fully_shard` leaves the outermost module's parameters whole."""
    model.eval()
    with torch.no_grad():
        model(torch.zeros(1, 8))
    model.train()


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--free", action="store_true")
    parser.add_argument("--pause", type=float, default=0.0, help="longest random pause in a step, in seconds")
    parser.add_argument("--gate", type=Path, help="a file that must exist before the first step")
    parser.add_argument("--fsdp", action="store_true", help="shard the model among the ranks")
    parser.add_argument("--batch", type=int, default=BATCH, help="samples in a batch of one rank")
    parser.add_argument("--workers", type=int, default=0)
    parser.add_argument("--nan-at", type=int, default=-1, help="feed NaN to the last rank in this step")
    given = parser.parse_args()
    rank, ranks = int(os.environ.get("RANK", "0")), int(os.environ.get("WORLD_SIZE", "1"))
    torch.set_num_threads(1)
    torch.manual_seed(0 if given.fsdp else rank)  # join() makes the replicas of all ranks equal
    pauses = random.Random(rank)
    model = nn.Sequential(nn.Linear(8, 8), nn.Linear(8, 16), nn.BatchNorm1d(16), nn.Linear(16, 1))
    model[0].requires_grad_(False)
    data = TensorDataset(torch.randn(SIZE, 8, generator=torch.Generator().manual_seed(1)))
    if ranks > 1 and not given.free:
        dist.init_process_group("gloo")
    if given.fsdp:
        for layer in (*model[:-1], model):  # the last layer belongs to the outermost module
            fully_shard(layer, mesh=init_device_mesh("cpu", (ranks,)))
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.003)
    if given.fsdp:
        evaluate(model)
    with Path(f"rank{rank}.jsonl").open("a") as log:

        def note(event: str, **more: object) -> None:
            print(json.dumps({"event": event, "step": node.step, **more}), file=log, flush=True)

        while Path("hold").exists():
            time.sleep(0.01)  # until the test lets this rank join
        with adpsgd_node.join(model, optimizer, batch_size=given.batch, dataset_size=SIZE) as node:
            scheduler = node.follow(torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.1, total_iters=10_000))
            adam = max((int(entry["step"]) for entry in optimizer.state_dict()["state"].values()), default=0)
            print(f"rank {rank} has joined", flush=True)
            note("joined", pid=os.getpid(), digest=digest(model), adam=adam)
            net = DistributedDataParallel(model) if dist.is_initialized() and not given.fsdp else model
            loader = DataLoader(data, batch_size=given.batch, sampler=node.sampler(data), num_workers=given.workers)
            while given.gate and not given.gate.exists():
                time.sleep(0.01)  # until the test opens the gate
            while not node.should_stop:
                for (inputs,) in loader:
                    if given.free:  # the same on all ranks
                        inputs = torch.randn(BATCH, 8, generator=torch.Generator().manual_seed(node.step))
                    if node.step == given.nan_at and rank == ranks - 1:
                        inputs = inputs * torch.nan
                    optimizer.zero_grad()
                    (net(inputs) - inputs.sum(1, keepdim=True)).square().mean().backward()
                    time.sleep(pauses.random() * given.pause)  # computing, emulated
                    optimizer.step()
                    scheduler.step()
                    rate, samples = optimizer.param_groups[0]["lr"], node.progress.samples
                    note("step", digest=digest(model), rate=rate, samples=samples, rows=len(inputs))
            if given.fsdp:
                evaluate(model)
        result = node.finish()
        note("finished", digest=digest(model), samples=result.samples_total, members=result.members)


if __name__ == "__main__":
    main()
