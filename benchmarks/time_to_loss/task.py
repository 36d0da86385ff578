"""Provide what the scripts of all systems share: model, data, optimizer, schedule, padded steps and their log."""

from __future__ import annotations

import json
import random
import signal
import sys
import sysconfig
import time
from collections.abc import Sequence
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import Dataset

from adpsgd_node.tasks.char_lm import BLOCK_BYTES, CONTEXT, Transformer, evaluate, learning_rate, load_text
from time_to_loss.plan import HOSTS, SCENARIOS, Job

TEXT = Path(sysconfig.get_path("stdlib"))
FORWARD = 1 / 3
"""Part of a step's time that its forward pass takes."""
TESTED_EVERY = 4
"""Of the held-out blocks, to save processor time."""


class Windows(Dataset[Tensor]):
    """Windows [129] of the text. A seed gives all systems the same ones, and a longer run only further ones."""

    def __init__(self, job: Job) -> None:
        self._text, _ = load_text(TEXT)
        self._job = job

    def __len__(self) -> int:
        return self._job.steps * HOSTS * self._job.size.batch_size

    def __getitem__(self, index: int) -> Tensor:
        start = random.Random(self._job.seed << 32 | index).randrange(len(self._text) - CONTEXT)
        return self._text[start : start + CONTEXT + 1]

    def batch(self, step: int, host: int) -> Tensor:
        """Return a host's windows [batch, 129] for a step that all hosts make."""
        size = self._job.size.batch_size
        return torch.stack([self[(step * HOSTS + host) * size + row] for row in range(size)])


class Task:
    """One host's part of a job. The script's arguments are the run's folder and the host's number."""

    def __init__(self) -> None:
        self.folder, self.host = Path(sys.argv[1]), int(sys.argv[2])
        self.job = job = Job.read(self.folder)
        torch.set_num_threads(1)
        torch.manual_seed(job.seed)
        self.model = Transformer(job.size.width, depth=job.size.depth)
        self.optimizer = torch.optim.AdamW(
            self.model.parameters(), lr=job.tuning.rate, betas=(0.9, 0.95), weight_decay=0.1, fused=True
        )
        self.windows = Windows(job)
        self._padding = Padding(self.model.blocks, job.size.step_s / SCENARIOS[job.scenario].speeds[self.host])

    def wait_for_start(self) -> None:
        """Wait until all hosts are ready for their first step; a host that returns does not wait."""
        (self.folder / f"ready{self.host}").touch()
        while not (self.folder / "start").exists():
            time.sleep(0.02)  # until the next look

    def set_rate(self, done: float) -> None:
        """Set the learning rate for this part (0..1) of the run."""
        for group in self.optimizer.param_groups:
            group["lr"] = learning_rate(self.job.tuning.rate, done)

    def step(self, model: nn.Module, windows: Tensor) -> None:
        """Train on windows [batch, 129], and log the step. model: `self.model`, or a wrapper of it."""
        self.optimizer.zero_grad()
        self._padding.begin()
        loss = functional.cross_entropy(model(windows[:, :-1]).flatten(0, 1), windows[:, 1:].flatten())
        loss.backward()
        nn.utils.clip_grad_norm_(self.model.parameters(), 1.0)
        self.optimizer.step()
        with (self.folder / f"steps{self.host}.jsonl").open("a") as log:
            log.write(json.dumps([time.monotonic(), loss.item(), self._padding.late_s]) + "\n")

    def finish(self) -> None:
        """Write the finished model; that of host 0 stops the clock. Then wait to be ended, as peers may be behind."""
        draft = self.folder / f"model{self.host}.part"
        torch.save(self.model.state_dict(), draft)
        draft.rename(draft.with_suffix(".pt"))
        signal.pause()


class Padding:
    """Stretches the forward and backward pass to `step_s` by sleeping.

    Each block's gradients come at their share of that time, so that DDP can send them while the others are computed.
    """

    def __init__(self, blocks: Sequence[nn.Module], step_s: float) -> None:
        self.late_s = 0.0
        """How much longer than `step_s` the last passes took, as the processors were busy."""
        self._began = 0.0
        for index, block in enumerate(blocks):
            self._hold(block, step_s * (1 - (1 - FORWARD) * index / len(blocks)))

    def begin(self) -> None:
        self._began = time.monotonic()

    def _hold(self, block: nn.Module, due_s: float) -> None:
        """Make the backward pass leave `block` no earlier than `due_s` after the step began."""

        def wait(_gradient: Tensor) -> None:
            time.sleep(max(0.0, self._began + due_s - time.monotonic()))
            self.late_s = time.monotonic() - self._began - due_s

        def watch(_block: nn.Module, inputs: tuple[Tensor, ...]) -> None:
            inputs[0].register_hook(wait)

        block.register_forward_pre_hook(watch)


def held_out_loss(job: Job, file: Path) -> float:
    """Return the loss of a finished model on held-out text, in nats a byte."""
    torch.set_num_threads(1)
    model = Transformer(job.size.width, depth=job.size.depth)
    model.load_state_dict(torch.load(file))
    _, test = load_text(TEXT)
    return evaluate(model, torch.cat(test.split(BLOCK_BYTES)[::TESTED_EVERY]))[1]


def distances(folder: Path) -> list[float]:
    """Return how far the finished models of other hosts are from that of host 0, relative to its norm."""
    files = sorted(folder.glob("model*.pt"))
    first, *others = (nn.utils.parameters_to_vector(torch.load(file).values()) for file in files)
    return [float((other - first).norm() / first.norm()) for other in others]
