"""Provide what the scripts of all systems share: model, data, optimizer, schedule, padded steps and their log.

The model and the schedule are those of `make speed-up`. This module does not import adpsgd_node, because DiLoCo's
script runs in an environment without it.
"""

from __future__ import annotations

import json
import signal
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path

import torch
from speed_up.script import Transformer, warm_cosine
from torch import Tensor, nn
from torch.nn import functional

from time_to_loss.plan import Job

FORWARD = 1 / 3
"""Part of a step's time that its forward pass takes."""


class Task:
    """One host's part of a job. The script's arguments are the run's folder and the host's number."""

    def __init__(self) -> None:
        self.folder, self.host = Path(sys.argv[1]), int(sys.argv[2])
        self.job = job = Job.read(self.folder)
        torch.set_num_threads(1)
        torch.manual_seed(job.seed)
        self.model = Transformer(job.size.width)
        self.optimizer = torch.optim.AdamW(
            self.model.parameters(), lr=job.tuning.rate, betas=(0.9, 0.95), weight_decay=0.1, fused=True
        )
        self._windows: Tensor = torch.load(self.folder / "windows.pt")
        self._orders: dict[int, Tensor] = {}
        self._padding = Padding(list(self.model.blocks), self._done_at)
        self._started_at = time.monotonic()

    def windows(self, first: int, count: int) -> Tensor:
        """Return windows [count, 33] of an endless sequence, which passes over the data again and again in new orders.

        One machine needs exactly one pass. A system that needs more samples sees some of them again, but no new ones.
        """
        places = (divmod(place, len(self._windows)) for place in range(first, first + count))
        return self._windows[[int(self._order(epoch)[index]) for epoch, index in places]]

    def batch(self, step: int) -> Tensor:
        """Return this host's windows [batch, 33] for a step that all hosts make."""
        sizes = self.job.batch_sizes
        return self.windows(step * sum(sizes) + sum(sizes[: self.host]), sizes[self.host])

    def wait_for_start(self) -> None:
        """Wait until all hosts are ready; a host that returns does not wait."""
        (self.folder / f"ready{self.host}").touch()
        while not (self.folder / "start").exists():
            time.sleep(0.02)  # a new file wakes no process
        self._started_at = float((self.folder / "start").read_text())

    def set_rate(self, done: float) -> None:
        """Set the learning rate for this part (0..1) of the run."""
        for group in self.optimizer.param_groups:
            group["lr"] = self.job.tuning.rate * warm_cosine(done)

    def step(self, model: nn.Module, windows: Tensor, weight: float = 1.0) -> None:
        """Train on windows [batch, 33], and log the step.

        model: `self.model`, or a wrapper of it. weight: factor on this host's gradient.
        """
        self.optimizer.zero_grad()
        loss = self.loss(model, windows)
        (weight * loss).backward()
        nn.utils.clip_grad_norm_(self.model.parameters(), 1.0)
        self.optimizer.step()
        self.log(loss, windows)

    def loss(self, model: nn.Module, windows: Tensor) -> Tensor:
        """Return the loss on windows [batch, 33]. With its backward pass, it takes time in proportion to the batch."""
        self._padding.begin(self.job.size.step_s * len(windows) / self.job.size.batch_size)
        return functional.cross_entropy(model(windows[:, :-1]), windows[:, 1:])

    def log(self, loss: Tensor, windows: Tensor) -> None:
        """Record that the windows are trained, unless the iteration was dry."""
        if not self._padding.has_waited:
            return
        with (self.folder / f"steps{self.host}.jsonl").open("a") as log:
            log.write(json.dumps([time.monotonic(), loss.item(), self._padding.late_s, len(windows)]) + "\n")

    def finish(self) -> None:
        """Write the finished model; that of host 0 stops the clock. Then wait to be ended, as peers may be behind."""
        draft = self.folder / f"model{self.host}.part"
        torch.save(self.model.state_dict(), draft)
        draft.rename(draft.with_suffix(".pt"))
        signal.pause()

    def _order(self, epoch: int) -> Tensor:
        if epoch not in self._orders:
            generator = torch.Generator().manual_seed(self.job.seed << 16 | epoch)
            self._orders[epoch] = torch.randperm(len(self._windows), generator=generator)
        return self._orders[epoch]

    def _done_at(self, began: float, work_s: float) -> float:
        return self._started_at + self.job.done_at(self.host, began - self._started_at, work_s)


class Padding:
    """Stretches the forward and backward pass by sleeping, to the time that the emulated machine would need.

    Each block's gradients come at their share of that time, and DDP's all-reduce begins after the last of them.
    """

    def __init__(self, blocks: Sequence[nn.Module], done_at: Callable[[float, float], float]) -> None:
        """done_at: returns when the machine ends work, given when it begins and how long it takes at speed 1."""
        self.late_s = 0.0
        """How much longer than planned the last passes took, as the processors were busy."""
        self.has_waited = False
        """Whether a backward pass has run since `begin`. A dry iteration has none."""
        self._done_at = done_at
        self._began = self._work_s = 0.0
        for index, block in enumerate(blocks):
            self._hold(block, 1 - (1 - FORWARD) * index / len(blocks))

    def begin(self, work_s: float) -> None:
        """Begin passes that take `work_s` at speed 1."""
        self._began, self._work_s = time.monotonic(), work_s
        self.has_waited = False

    def _hold(self, block: nn.Module, part: float) -> None:
        """Make the backward pass leave `block` no earlier than when this part of the step's work is done."""

        def wait(_gradient: Tensor) -> None:
            due = self._done_at(self._began, part * self._work_s)
            time.sleep(max(0.0, due - time.monotonic()))
            self.late_s = time.monotonic() - due
            self.has_waited = True

        # The first parameter gets its gradient last. A forward hook would have dry iterations compute the model.
        next(block.parameters()).register_hook(wait)  # type: ignore[no-untyped-call]
