"""Compare the accuracy of nodes with several ranks to that of nodes with one process, on the same batches.

    python benchmarks/rank_accuracy.py [--task digits] [--seeds 0,1,2]

Three nodes train one model. In the second run of each seed, the first node has two ranks with DistributedDataParallel,
and the second one has two ranks that shard the model (`fully_shard`); each rank takes half of its node's batch. Prints
the test accuracies, and how far the nodes' final models are apart.
"""

from __future__ import annotations

import argparse
import itertools
import os
import statistics
import subprocess
import sys
import tempfile
import time
import zlib
from collections.abc import Iterator
from pathlib import Path

import torch
import torch.distributed as dist
from safetensors.torch import load_file
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn import functional
from torch.nn.parallel import DistributedDataParallel

import adpsgd_node
from adpsgd_cli.demo.cluster import free_ports
from adpsgd_node.tasks import char_lm, digits
from adpsgd_node.trainer.ranks.rank import this_rank

RANKS = ({}, {"a": "ddp", "b": "fsdp"})
"""What the nodes with two ranks do, in each of the two runs."""
NODES = "abc"
BATCHES = {"digits": 32, "char_lm": 8}
"""Samples in a step of one node: few enough for three nodes on two cores to make each step in time."""
SAMPLES = {"digits": 20_000, "char_lm": 6_000}
TEXT = Path(os.__file__).parent
ENVIRONMENT = {**os.environ, "OMP_NUM_THREADS": "1"}


class Digits:
    """The task `digits`, for one node."""

    lr = digits.learning_rate

    def __init__(self, seed: int) -> None:
        self.images, self.labels, *self._test = digits.load_data()
        self.model = digits.build_model(seed)

    def optimizer(self) -> torch.optim.Optimizer:
        parameters = self.model.parameters()
        return torch.optim.SGD(parameters, lr=0.05, momentum=0.9, nesterov=True, weight_decay=5e-4)

    def batches(self, seed: int) -> Iterator[tuple[Tensor, Tensor]]:
        for batch in digits.shuffled_batches(len(self.labels), BATCHES["digits"], seed):
            yield self.images[batch], self.labels[batch]

    def accuracy(self) -> float:
        return digits.evaluate(self.model, *self._test)[0]


class CharLm:
    """The task `char_lm` with a small model, for one node."""

    lr = char_lm.learning_rate

    def __init__(self, seed: int) -> None:
        self.text, self._test = char_lm.load_text(TEXT)
        torch.manual_seed(seed)
        self.model = char_lm.Transformer(64, depth=2)

    def optimizer(self) -> torch.optim.Optimizer:
        return torch.optim.AdamW(self.model.parameters(), lr=6e-3, betas=(0.9, 0.95), weight_decay=0.1)

    def batches(self, seed: int) -> Iterator[tuple[Tensor, Tensor]]:
        generator = torch.Generator("cpu").manual_seed(seed)
        while True:
            yield char_lm.random_windows(self.text, BATCHES["char_lm"], generator)

    def accuracy(self) -> float:
        return char_lm.evaluate(self.model, self._test)[0]


TASKS = {"digits": Digits, "char_lm": CharLm}


def train(name: str, seed: int, way: str) -> None:
    """Train as one rank, or as the only process, of a node."""
    torch.set_num_threads(1)
    task = TASKS[name](seed)
    parallel = task.model
    rank = this_rank()
    count = rank.count if rank else 1
    if rank:
        dist.init_process_group("gloo")
        if way == "fsdp":
            fully_shard(task.model, mesh=init_device_mesh("cpu", (count,)))
        else:
            parallel = DistributedDataParallel(task.model)
    optimizer = task.optimizer()
    base = optimizer.defaults["lr"]
    with adpsgd_node.join(task.model, optimizer, batch_size=BATCHES[name] // count) as node:
        (node.output / "joined").touch()
        while not all((node.output.parent / each / "joined").exists() for each in NODES):
            time.sleep(0.1)  # until the other nodes have joined
        for inputs, truth in task.batches(seed + zlib.crc32(node.name.encode())):
            if node.should_stop:
                break
            for group in optimizer.param_groups:
                group["lr"] = type(task).lr(base, node.progress.fraction)
            own = slice(rank.number if rank else 0, None, count)
            outputs = parallel(inputs[own])
            loss = functional.cross_entropy(outputs.flatten(0, -2), truth[own].flatten())
            optimizer.zero_grad()
            loss.backward()
            nn.utils.clip_grad_norm_(task.model.parameters(), 1.0)
            optimizer.step()
            node.log(loss=loss.item())


def run(task: str, seed: int, ranks: dict[str, str]) -> tuple[float, float]:
    """Train a run on three nodes; return its accuracy, and the largest difference between their final models."""
    ports = free_ports(len(NODES))
    with tempfile.TemporaryDirectory(prefix="adpsgd-bench-") as folder:
        running = []
        for name, port in zip(NODES, ports, strict=True):
            command = [sys.executable, "-m", "adpsgd_cli", "up", f"--name={name}", f"--listen=127.0.0.1:{port}"]
            command += [
                "--insecure",
                "--http=127.0.0.1:0",
                f"--samples={SAMPLES[task]}",
                "--emulate-step-ms=100",
                "--tolerance=1e-6",
                "--max-slowdown=100",  # else the ranks, which need more of the processors, would exchange less often
            ]
            command += [f"--output={folder}/{name}"]
            command += ["--ranks=2"] if name in ranks else []
            command += [f"--seeds=127.0.0.1:{ports[0]}"] if name != NODES[0] else []
            script = [__file__, "--train", ranks.get(name, "alone"), "--task", task, "--seeds", str(seed)]
            with (Path(folder) / f"{name}.log").open("wb") as log:
                running.append(
                    subprocess.Popen([*command, *script], env=ENVIRONMENT, cwd=folder, stdout=log, stderr=log)
                )
        if any(process.wait() for process in running):
            sys.exit("\n".join(path.read_text(errors="replace")[-2000:] for path in Path(folder).glob("*.log")))
        models = [load_file(Path(folder) / name / "model.safetensors") for name in NODES]
    apart = max(
        float((one[key].double() - other[key]).abs().max())
        for one, other in itertools.combinations(models, 2)
        for key in one
    )
    judged = TASKS[task](seed)
    judged.model.load_state_dict(models[0], strict=False)  # without the second name of a tied parameter
    return judged.accuracy(), apart


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--task", choices=TASKS, default="digits")
    parser.add_argument("--seeds", default="0,1,2")
    parser.add_argument("--train", help=argparse.SUPPRESS)
    options = parser.parse_args()
    seeds = [int(seed) for seed in options.seeds.split(",")]
    if options.train:
        train(options.task, seeds[0], options.train)
        return
    found: list[list[float]] = [[], []]
    for seed in seeds:
        for accuracies, ranks in zip(found, RANKS, strict=True):
            accuracy, apart = run(options.task, seed, ranks)
            accuracies.append(accuracy)
            what = "with ranks" if ranks else "one process each"
            print(f"seed {seed}, {what}: accuracy {accuracy:.4f}, models apart by {apart:.1e}", flush=True)
    alone, ranked = (f"{statistics.mean(one):.4f}" for one in found)
    print(f"{options.task}: mean accuracy {alone} with one process each, {ranked} with ranks")


if __name__ == "__main__":
    main()
