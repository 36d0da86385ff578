"""Compare what a model learns with each codec, and with a part of the model in each exchange.

    PYTHONPATH=tests python benchmarks/accuracy.py --task digits --samples 20000 --seeds 10

Eight replicas of one process take turns at random. In its turn a replica exchanges with another, applies the gradient
that it had computed before, and computes the next: algorithm 1 of Lian et al. 2018. The exchanges are those of the
daemon, on real model buffers, over an in-memory network. Weights, data and turns depend on the seed alone, so runs of
one seed differ by how the chunks travel, and by nothing else. The processors' speed changes no figure. Prints one JSON
object.
"""

from __future__ import annotations

import argparse
import asyncio
import copy
import json
import math
import multiprocessing
import os
import random
import sys
import sysconfig
from abc import ABC, abstractmethod
from collections import Counter
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional

from adpsgd_node.core.exchange.encoding import CODINGS, CodecChoice, Encoding
from adpsgd_node.core.exchange.frame import Outcome
from adpsgd_node.daemon.config.settings import ExchangeConfig
from adpsgd_node.daemon.exchange.exchange_io import ExchangeContext, ExchangeIO
from adpsgd_node.daemon.runtime.task import Tasks
from adpsgd_node.ids import Address, NodeId, RunId
from adpsgd_node.model_buffer import Layout, SharedModelBuffer
from adpsgd_node.net.transport import Method, StreamMethod
from adpsgd_node.tasks import char_lm, digits
from adpsgd_node.trainer.device.shared import SharedReplica
from adpsgd_node.trainer.tensors.inventory import take_inventory
from support.memory_net.network import MemoryNetwork

REPLICAS = 8
CHUNK_BYTES = 16 * 1024
"""Small, so that a part of these small models is one."""


@dataclass(frozen=True, slots=True)
class Way:
    """How the models travel."""

    name: str
    coding: Encoding
    fraction: float = 1.0


WAYS = [
    *(Way(choice.name.lower(), coding) for choice, coding in CODINGS.items()),
    Way("fp32, --exchange-fraction 0.25", CODINGS[CodecChoice.FP32], 0.25),
]


class Task(ABC):
    """What is trained."""

    batch: int
    """Samples in one step of one replica."""
    largest_norm = math.inf
    """Longer gradients are cut to it."""

    @abstractmethod
    def model(self, seed: int) -> nn.Module: ...

    @abstractmethod
    def optimizer(self, model: nn.Module) -> torch.optim.Optimizer: ...

    @abstractmethod
    def learning_rate(self, fraction: float) -> float: ...

    @abstractmethod
    def draws(self, seed: int) -> object:
        """Return the order in which `loss` draws its batches."""

    @abstractmethod
    def loss(self, model: nn.Module, draws: object) -> Tensor: ...

    @abstractmethod
    def evaluate(self, model: nn.Module) -> tuple[float, float]:
        """Return accuracy and loss on the test data."""


class Digits(Task):
    batch = 32

    def __init__(self) -> None:
        self._images, self._labels, *self._held_out = digits.load_data()

    def model(self, seed: int) -> nn.Module:
        return digits.build_model(seed)

    def optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        return torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9, nesterov=True, weight_decay=5e-4)

    def learning_rate(self, fraction: float) -> float:
        return digits.learning_rate(0.05, fraction)

    def draws(self, seed: int) -> object:
        return digits.shuffled_batches(len(self._labels), self.batch, seed)

    def loss(self, model: nn.Module, draws: object) -> Tensor:
        batch = next(draws)  # type: ignore[call-overload]
        return functional.cross_entropy(model(self._images[batch]), self._labels[batch])

    def evaluate(self, model: nn.Module) -> tuple[float, float]:
        return digits.evaluate(model, *self._held_out)


class CharLm(Task):
    batch = 8
    largest_norm = 1.0

    def __init__(self) -> None:
        self._train, self._test = char_lm.load_text(Path(sysconfig.get_path("stdlib")))

    def model(self, seed: int) -> nn.Module:
        torch.manual_seed(seed)
        return char_lm.Transformer(32, depth=1)

    def optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        return torch.optim.AdamW(model.parameters(), lr=0.014, betas=(0.9, 0.95), weight_decay=0.1)

    def learning_rate(self, fraction: float) -> float:
        return char_lm.learning_rate(0.014, fraction)

    def draws(self, seed: int) -> object:
        return torch.Generator().manual_seed(seed)

    def loss(self, model: nn.Module, draws: object) -> Tensor:
        assert isinstance(draws, torch.Generator)
        window, truth = char_lm.random_windows(self._train, self.batch, draws)
        return functional.cross_entropy(model(window).flatten(0, 1), truth.flatten())

    def evaluate(self, model: nn.Module) -> tuple[float, float]:
        return char_lm.evaluate(model, self._test)


TASKS: dict[str, type[Task]] = {"digits": Digits, "char-lm": CharLm}


class Replica:
    """One node: model buffer, engine, model, and the gradient that it has computed and not yet applied."""

    def __init__(self, number: int, model: nn.Module, task: Task, seed: int, network: MemoryNetwork) -> None:
        self.id = NodeId(f"replica{number}", 1)
        self.address = Address(f"127.0.0.1:{1 + number}")
        self.model = model
        self._task = task
        self._draws = task.draws(100 * seed + number)
        inventory = take_inventory(model)
        self.model_buffer = SharedModelBuffer.create(Layout.build(inventory.specs, CHUNK_BYTES))
        self._replica = SharedReplica(inventory, self.model_buffer)
        self._replica.write_initial_values()
        self._replica.bind(from_live=False)
        self._optimizer = task.optimizer(model)
        self.ledger = self.model_buffer.live.astype(np.float64)
        """The initial values and every step."""
        self._transport = network.transport(self.address)

    async def serve(self, tasks: Tasks, others: dict[NodeId, Address]) -> None:
        context = ExchangeContext(
            address_of=others.get, progress=tuple, report=lambda _: None, poisoned=_unexpected, reconciled=_unexpected
        )
        config = ExchangeConfig(chunk_bytes=CHUNK_BYTES)
        self.engine = ExchangeIO(self.id, RunId("accuracy"), self._transport, config, context, tasks)
        self.engine.set_model_buffer(self.model_buffer)
        self.engine.ready = True
        await self._transport.serve(
            {Method.SETTLE: self.engine.reconcile}, {StreamMethod.EXCHANGE: self.engine.converse}
        )

    def step(self, fraction: float) -> None:
        """Add the deltas of exchanges, apply the last gradient, and compute the next one."""
        self.apply_deltas()
        before = self.model_buffer.live.astype(np.float64)
        for group in self._optimizer.param_groups:
            group["lr"] = self._task.learning_rate(fraction)
        self._optimizer.step()  # the first time there is no gradient, and nothing happens
        self._optimizer.zero_grad()
        self._task.loss(self.model, self._draws).backward()  # type: ignore[no-untyped-call]
        nn.utils.clip_grad_norm_(self.model.parameters(), self._task.largest_norm)
        self._replica.after_step()
        self.ledger += self.model_buffer.live - before
        self.model_buffer.header.step += 1

    def apply_deltas(self) -> None:
        self._replica.before_step()

    def parameters_and_ledger(self) -> tuple[np.ndarray, np.ndarray]:
        """Return the parameters, and what they should be: the sum of all updates."""
        last = self.model_buffer.layout.parameters_end
        return self.model_buffer.live[:last], self.ledger[:last]

    async def close(self) -> None:
        await self._transport.close(grace_s=0.1)


def _unexpected(*what: object) -> None:
    raise AssertionError(f"unexpected: {what}")


async def train(task: Task, way: Way, seed: int, samples: int) -> dict[str, object]:
    """Train all replicas with one encoding and seed; return the accuracy and loss of their average."""
    network, rng, outcomes, sent = MemoryNetwork(seed), random.Random(seed), Counter[Outcome](), 0
    first = task.model(seed)
    replicas = [Replica(number, copy.deepcopy(first), task, seed, network) for number in range(REPLICAS)]
    tasks = Tasks(_unexpected)
    for replica in replicas:
        await replica.serve(tasks, {other.id: other.address for other in replicas})
    for step in range(samples // task.batch):
        own, other = rng.sample(replicas, 2)
        report = await own.engine.initiate(other.id, other.address, way.coding, fraction=way.fraction)
        outcomes[report.outcome] += 1
        sent += report.bytes_sent + report.bytes_received
        own.step(step * task.batch / samples)
    for replica in replicas:
        replica.apply_deltas()
        await replica.close()
    assert outcomes.keys() == {Outcome.COMPLETE}, outcomes
    accuracy, loss = task.evaluate(_mean(replicas))
    total, ledger = (
        sum(values) for values in zip(*(replica.parameters_and_ledger() for replica in replicas), strict=True)
    )
    return {
        "way": way.name,
        "seed": seed,
        "test_accuracy": accuracy,
        "test_loss": loss,
        "bytes_per_sample": sent / samples,
        "mass_drift": float(np.linalg.norm(total - ledger) / np.linalg.norm(ledger)),
    }


@torch.no_grad()
def _mean(replicas: list[Replica]) -> nn.Module:
    """Return the average of the replicas' models."""
    model = copy.deepcopy(replicas[0].model)
    others = [replica.model.state_dict() for replica in replicas]
    for name, tensor in model.state_dict().items():
        if tensor.is_floating_point():
            tensor.copy_(torch.stack([other[name] for other in others]).mean(dim=0))
    return model


def run(job: tuple[str, Way, int, int]) -> dict[str, object]:
    """Run one job in a worker process."""
    torch.set_num_threads(1)
    name, way, seed, samples = job
    return asyncio.run(train(TASKS[name](), way, seed, samples))


def main() -> None:
    options = parse()
    # Seed after seed: what an interrupted comparison has printed is paired.
    jobs = [(options.task, way, seed, options.samples) for seed in range(options.seeds) for way in WAYS]
    results = []
    with multiprocessing.get_context("spawn").Pool(len(os.sched_getaffinity(0))) as pool:
        for result in pool.imap(run, jobs):
            results.append(result)
            print(json.dumps(result), file=sys.stderr, flush=True)
    print(json.dumps({"runs": results}))


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description="Compare what a model learns with each codec.")
    parser.add_argument("--task", choices=list(TASKS), default="digits")
    parser.add_argument("--samples", type=int, default=20_000, help="of all replicas together")
    parser.add_argument("--seeds", type=int, default=10)
    return parser.parse_args()


if __name__ == "__main__":
    main()
