"""A node in the test's own process, whose daemon assigns what the test says, and a loop that trains on it."""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Any

import pytest
import torch
from torch import nn

import adpsgd_node
from adpsgd_node.core.assignment.ranges import Ranges, Span
from adpsgd_node.model_buffer.assigned_table import Supply
from adpsgd_node.model_buffer.header import DataParallelRank, write_place
from adpsgd_node.trainer.data import assigned_samples
from support.fake_daemon import FakeDaemon


class Script:
    """A model with its optimizer and node. `trained` counts the samples of steps that have changed the model."""

    def __init__(self, patch: pytest.MonkeyPatch, closing: contextlib.ExitStack) -> None:
        self.model = nn.Linear(1, 1)
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.1, weight_decay=0.01)
        self.trained: Counter[int] = Counter()
        self.rates: list[float] = []
        """The learning rate of each such step."""
        self.no_op_steps = 0
        self.others = 0.0
        """Samples that other nodes train for each of this one."""
        self._patch, self._closing = patch, closing
        self._taken: list[int] = []
        self._before = 0

    def join(
        self, *, before: int = 0, target: int = 0, place: DataParallelRank | None = None, **options: Any
    ) -> adpsgd_node.Node:
        """before: samples that the run has trained. Without `assignment`, the nodes divide each epoch evenly."""
        names = (
            "restore",
            "state_folder",
            "script_folder",
            "other_script_folders",
            "edits",
            "target_steps",
            "header_fields",
        )
        of_daemon = [name for name in names if name in options]
        self.daemon = FakeDaemon(**{name: options.pop(name) for name in of_daemon})
        self._patch.setenv("ADPSGD_TRAINER_FD", str(self.daemon.start()))
        model, optimizer = self.model, self.optimizer
        if also := options.pop("also", None):  # another model with its optimizer
            model, optimizer = nn.ModuleList([model, also[0]]), [optimizer, also[1]]
        self.node = adpsgd_node.join(model, optimizer, **options)
        self._closing.callback(self.daemon.join)
        self._closing.callback(self.node.detach)
        self.header = self.daemon.model_buffer.header
        self.header.global_samples, self.header.target_samples, self._before = before, target, before
        write_place(self.header, place or DataParallelRank(0, 1))
        return self.node

    def assign(self, *spans: Span, then: Supply = Supply.FLOWING, reserve: Iterable[Span] = ()) -> None:
        """Assign these positions. then: what follows them. reserve: the positions that would be assigned next."""
        for start, stop in spans:
            self.header.assigned.append(start, stop)
        self.header.assigned.reserve, self.header.assigned.supply = Ranges.of([*spans, *reserve]), then

    def backward(self, batch: Any) -> None:
        self._taken += torch.as_tensor(batch).flatten().tolist()
        self.model(torch.ones(1, 1)).sum().backward()

    def step(self) -> None:
        weight, rate = self.model.weight.item(), self.optimizer.param_groups[0]["lr"]
        self.optimizer.step()
        self.optimizer.zero_grad()
        if self.model.weight.item() != weight or not rate:
            self.trained.update(self._taken)
            self.rates.append(rate)
        else:
            self.no_op_steps += 1
        self._taken = []
        self.header.global_samples = self._before + int((1 + self.others) * self.header.samples)

    def let_others_train(self, samples: int) -> None:
        """Add samples that other nodes have trained while this one made no step."""
        self._before += samples
        self.header.global_samples += samples

    def train(self, batches: Iterable[Any], accumulation: int = 1) -> int:
        """Train on a pass; return its batches."""
        count = 0
        for count, batch in enumerate(batches, 1):
            self.backward(batch)
            if count % accumulation == 0:
                self.step()
        return count


@contextlib.contextmanager
def scripts(patch: pytest.MonkeyPatch) -> Iterator[Script]:
    """Yield a script, which waits for samples only briefly."""
    patch.setattr(assigned_samples, "HANDOVER_S", 0.01)
    patch.setattr(assigned_samples, "JOINING_S", 0.01)
    with contextlib.ExitStack() as closing:
        yield Script(patch, closing)


def reading_ahead(batches: Iterable[Any]) -> Iterator[Any]:
    """Yield each batch once the next one is loaded, as the loaders of Accelerate and timm do."""
    held = []
    for batch in batches:
        yield from held
        held = [batch]
    yield from held
