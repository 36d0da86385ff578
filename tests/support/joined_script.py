"""A script in the test's own process, and the fake daemons that it joins."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

import adpsgd_node
from adpsgd_node.model_buffer import ModelBuffer
from adpsgd_node.model_buffer.header import HEADER_BYTES, Header
from support.fake_daemon import FakeDaemon
from support.patience import Patience

PATIENCE_S = 20.0

Start = Callable[..., FakeDaemon]


def fake_daemons(monkeypatch: pytest.MonkeyPatch) -> Iterator[Start]:
    """As a fixture: start a `FakeDaemon` with the given fields for the next `join`, and wait for its end."""
    daemons: list[FakeDaemon] = []

    def start(**fields: Any) -> FakeDaemon:
        daemons.append(daemon := FakeDaemon(**fields))
        monkeypatch.setenv("ADPSGD_TRAINER_FD", str(daemon.start()))
        return daemon

    torch.manual_seed(5)
    yield start
    for daemon in daemons:
        daemon.join()


class Training:
    """A model of four inputs, with its optimizer."""

    def __init__(self, model: nn.Module | None = None, kind: Callable[..., Any] = torch.optim.SGD) -> None:
        self.model = nn.Sequential(nn.Linear(4, 3), nn.BatchNorm1d(3), nn.Linear(3, 1)) if model is None else model
        self.optimizer = kind(self.model.parameters(), lr=0.1)

    def join(self, **options: Any) -> adpsgd_node.Node:
        return adpsgd_node.join(self.model, self.optimizer, **options)

    def train(self, steps: int = 1) -> None:
        generator = torch.Generator().manual_seed(1)
        for _ in range(steps):
            self.optimizer.zero_grad()
            self.model(torch.randn(6, 4, generator=generator)).square().mean().backward()
            self.optimizer.step()


def exchange(model_buffer: ModelBuffer, delta: float = 1.0) -> None:
    """Add to all values of the model, as an exchange does."""
    for chunk, (first, last) in enumerate(model_buffer.layout.chunks):
        model_buffer.add_delta(chunk, np.full(last - first, delta, np.float32))


def new_header() -> Header:
    return Header(np.zeros(HEADER_BYTES, np.uint8))


def until(holds: Callable[[], object]) -> None:
    patience = Patience(PATIENCE_S)
    while not holds():
        if patience.is_over():
            raise TimeoutError("the condition did not come true")
        time.sleep(0.001)
