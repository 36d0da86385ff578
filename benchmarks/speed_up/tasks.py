"""Define the trainings and the groups of machines that are measured, and write the data that the script reads."""

from __future__ import annotations

import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

import torch
from rates.model import CONTEXT, texts, windows_at
from torch import Tensor

SCRIPT = Path(__file__).with_name("script.py")


@dataclass(frozen=True, slots=True)
class Task:
    """One training of the script."""

    name: str
    title: str
    batches: int
    """Of an epoch."""
    epochs: int
    batch: int
    rate: float
    """The best for one machine among its multiples by powers of two; `python -m speed_up rates` shows that."""

    def arguments(self, folder: Path, rate: float | None = None) -> list[str]:
        """Return the script with its arguments. folder: that of `prepare`."""
        options = {"epochs": self.epochs, "batch": self.batch, "rate": rate or self.rate}
        weights = [f"--weights={folder / 'weights.pt'}"] if self is FINE_TUNING else []
        return [str(SCRIPT), str(folder / f"{self.name}.pt"), *(f"--{k}={v}" for k, v in options.items()), *weights]


LANGUAGE = Task("language", "language model, AdamW", 4096, 2, 4, 4e-3)
FINE_TUNING = Task("fine-tuning", "the same, fine-tuning", 1024, 2, 4, 2e-3)
CONVOLUTIONAL = Task("convolutional", "convolutional net, SGD", 1500, 4, 32, 0.04)
TASKS = {task.name: task for task in (LANGUAGE, FINE_TUNING, CONVOLUTIONAL)}
PRETRAINING = Task("pretraining", "", 4096, 1, 32, 8e-3)


@dataclass(frozen=True, slots=True)
class Machines:
    """The machines of one row."""

    name: str
    title: str
    speeds: tuple[float, ...]
    seeds: int = 1
    kill_every_s: float = 0.0
    """Seconds after which the next node in turn is killed and started again; 0: never."""


ONE = Machines("1", "one machine, without a node", (1,), seeds=3)
ROWS = {
    row.name: row
    for row in (
        ONE,
        Machines("2", "2 equal", (1, 1), seeds=3),
        Machines("4", "4 equal", (1,) * 4, seeds=3),
        Machines("8", "8 equal", (1,) * 8),
        Machines("unequal", "speeds 1, 1, 1/2, 1/4", (1, 1, 0.5, 0.25)),
        Machines("slow", "speeds 1 and 1/10", (1, 0.1)),
        Machines("kills", "4 equal, one killed every minute", (1,) * 4, kill_every_s=60.0),
    )
}


def prepare(folder: Path) -> None:
    """Write the data of all tasks and the pretrained model into a folder, unless it has them."""
    if (folder / "weights.pt").exists():
        return
    folder.mkdir(parents=True, exist_ok=True)
    for task, text in ((LANGUAGE, "source"), (PRETRAINING, "source"), (FINE_TUNING, "manual")):
        train, test = texts(text)
        starts = torch.linspace(0, len(train) - CONTEXT - 1, task.batches * task.batch).long()
        parts = [
            part.long() for windows in (windows_at(train, starts), test) for part in (windows[:, :-1], windows[:, 1:])
        ]
        torch.save(parts, folder / f"{task.name}.pt")
    curves = (*_curves(CONVOLUTIONAL.batches * CONVOLUTIONAL.batch, seed=1), *_curves(16384, seed=2))
    torch.save(curves, folder / f"{CONVOLUTIONAL.name}.pt")
    subprocess.run([sys.executable, *PRETRAINING.arguments(folder)], cwd=folder, check=True)


def _curves(count: int, seed: int) -> tuple[Tensor, Tensor]:
    """Return noisy curves [count, 1, 40] and their classes [count]. Each class is a shape, shifted and stretched."""
    waves = torch.randn(10, 4, generator=torch.Generator().manual_seed(0))  # of each class: amplitudes of four sines
    draws = torch.Generator().manual_seed(seed)
    classes = torch.randint(10, [count], generator=draws)
    start, length, height = torch.rand(3, count, 1, generator=draws)
    within = ((torch.arange(40) - 18 * start) / (12 + 10 * length)).clamp(0, 1)  # [count, 40], 0..1 along the shape
    shapes = (waves[classes, None] * torch.sin(torch.pi * within[..., None] * torch.arange(1, 5))).sum(-1)
    return ((0.4 + 0.4 * height) * shapes + 0.45 * torch.randn(count, 40, generator=draws))[:, None], classes
