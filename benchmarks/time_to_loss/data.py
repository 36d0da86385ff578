"""Write the data that the scripts of a run read, and evaluate the models that they have written."""

from __future__ import annotations

import math
from pathlib import Path

import torch
from rates.model import CONTEXT, texts, windows_at
from speed_up.script import Transformer
from torch import nn
from torch.nn import functional

from time_to_loss.plan import Size


def write_windows(size: Size, folder: Path) -> None:
    """Write as many windows of Python's source as one machine trains on."""
    text, _ = texts("source")
    starts = torch.linspace(0, len(text) - CONTEXT - 1, size.steps * size.batch_size).long()
    torch.save(windows_at(text, starts).long(), folder / "windows.pt")


def parameters(size: Size) -> int:
    """Return the number of parameters of the model."""
    return sum(parameter.numel() for parameter in Transformer(size.width).parameters())


def held_out_loss(size: Size, file: Path) -> float:
    """Return the loss of a finished model on held-out text, in nats a byte; infinite if the run has diverged."""
    torch.set_num_threads(1)
    model = Transformer(size.width)
    model.load_state_dict(torch.load(file))
    windows = texts("source")[1].long()
    with torch.no_grad():
        loss = functional.cross_entropy(model(windows[:, :-1]), windows[:, 1:]).item()
    return loss if math.isfinite(loss) else math.inf


def distances(folder: Path) -> list[float]:
    """Return how far the finished models of other hosts are from that of host 0, relative to its norm."""
    files = sorted(folder.glob("model*.pt"))
    first, *others = (nn.utils.parameters_to_vector(torch.load(file).values()) for file in files)
    return [float((other - first).norm() / first.norm()) for other in others]
