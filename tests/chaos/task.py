"""Define what the nodes of the suite train: digits, or a small language model."""

from __future__ import annotations

import sysconfig
from abc import ABC, abstractmethod
from collections.abc import Iterator
from pathlib import Path

import torch
from torch import nn
from torch.nn import functional

from adpsgd_node.tasks import char_lm, digits
from chaos.plan import TaskName

__all__ = ["Digits", "Task", "make_task"]

DIGITS_RATE = 0.05
STEADY_RATE = 0.02
STEADY_NOISE = 0.5
"""Added to the images of a steady run. Otherwise the gradients would vanish, and with them the distances between the
nodes."""

TEXT_RATE = 2e-3
WIDTH, DEPTH = 64, 2


class Task(ABC):
    """A model, its data, and how it learns."""

    model: nn.Module
    dataset_size: int

    @abstractmethod
    def optimizer(self) -> torch.optim.Optimizer:
        """Create the optimizer of the model, which may have been sharded among ranks before."""

    @abstractmethod
    def begin(self, seed: int) -> None:
        """Begin with the data, in an order that follows from `seed`."""

    @abstractmethod
    def learning_rate(self, fraction: float) -> float:
        """Return the rate at this fraction (0..1) of the run."""

    @abstractmethod
    def backward(self, model: nn.Module) -> float:
        """Add the gradients of the next batch to `model`; return the loss."""

    @abstractmethod
    def evaluate(self) -> tuple[float, float]:
        """Measure accuracy (0..1) and mean cross-entropy (nats) on held-out data."""


class Digits(Task):
    """A small convnet and handwritten digits. `steady`: it never comes to rest."""

    def __init__(self, seed: int, batch_size: int, *, steady: bool) -> None:
        self._images, self._labels, self._test_images, self._test_labels = digits.load_data()
        self._batch_size = batch_size
        self._steady = steady
        self.model = digits.build_model(seed)
        self.dataset_size = len(self._labels)

    def optimizer(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.model.parameters(), DIGITS_RATE, momentum=0.9, nesterov=True, weight_decay=5e-4)

    def begin(self, seed: int) -> None:
        self._batches = digits.shuffled_batches(self.dataset_size, self._batch_size, seed)

    def train_on(self, batches: Iterator[torch.Tensor]) -> None:
        """Use these indices in place of an order of its own."""
        self._batches = batches

    def held_out_loss(self) -> float:
        """Return a loss that depends on the parameters alone: BatchNorm uses the statistics of the held-out images."""
        with torch.no_grad():
            buffers = {name: buffer.clone() for name, buffer in self.model.named_buffers()}
            scores = torch.func.functional_call(self.model, buffers, self._test_images)
            return functional.cross_entropy(scores, self._test_labels).item()

    def learning_rate(self, fraction: float) -> float:
        return STEADY_RATE if self._steady else digits.learning_rate(DIGITS_RATE, fraction)

    def backward(self, model: nn.Module) -> float:
        batch = next(self._batches)
        seen = self._images[batch]
        if self._steady:
            seen = seen + STEADY_NOISE * torch.randn(seen.shape)
        loss = functional.cross_entropy(model(seen), self._labels[batch])
        loss.backward()  # type: ignore[no-untyped-call]
        return loss.item()

    def evaluate(self) -> tuple[float, float]:
        return digits.evaluate(self.model, self._test_images, self._test_labels)


class CharLm(Task):
    """A small transformer, trained by AdamW to predict the next byte of Python source."""

    def __init__(self, seed: int, batch_size: int) -> None:
        self._text, self._test_text = char_lm.load_text(Path(sysconfig.get_path("stdlib")))
        self._batch_size = batch_size
        torch.manual_seed(seed)
        self.model = char_lm.Transformer(WIDTH, depth=DEPTH)
        self.dataset_size = len(self._text) // char_lm.CONTEXT

    def optimizer(self) -> torch.optim.Optimizer:
        return torch.optim.AdamW(self.model.parameters(), TEXT_RATE, betas=(0.9, 0.95), weight_decay=0.1)

    def begin(self, seed: int) -> None:
        self._generator = torch.Generator("cpu").manual_seed(seed)

    def learning_rate(self, fraction: float) -> float:
        return char_lm.learning_rate(TEXT_RATE, fraction)

    def backward(self, model: nn.Module) -> float:
        window, truth = char_lm.random_windows(self._text, self._batch_size, self._generator)
        loss = functional.cross_entropy(model(window).flatten(0, 1), truth.flatten())
        loss.backward()  # type: ignore[no-untyped-call]
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        return loss.item()

    def evaluate(self) -> tuple[float, float]:
        return char_lm.evaluate(self.model, self._test_text)


def make_task(name: TaskName, seed: int, batch_size: int, *, steady: bool) -> Task:
    """Load the data of a task, and build its model; the same seed gives the same weights on every node."""
    match name:
        case TaskName.DIGITS:
            return Digits(0, batch_size, steady=steady)
        case TaskName.CHAR_LM:
            return CharLm(seed, batch_size)
