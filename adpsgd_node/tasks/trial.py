"""Train a tiny model for a few steps, on a GPU if there is one: the script of the node that `doctor` starts."""

from __future__ import annotations

import json
from pathlib import Path

import torch
from torch import nn

import adpsgd_node

STEPS = 3
BATCH_SIZE = 4
REPORT = "trial.json"
"""Written to the current folder after the last step; `cli/doctor/trial.py` reads it."""


def best_device() -> torch.device:
    """Return the first GPU that PyTorch can use, else the CPU."""
    if torch.cuda.is_available():  # also for AMD's GPUs
        return torch.device("cuda")
    return torch.device("xpu" if torch.xpu.is_available() else "cpu")


def main() -> None:
    device = best_device()
    model = nn.Linear(4, 1).to(device)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    inputs = torch.randn(BATCH_SIZE, 4, device=device)
    with adpsgd_node.join(model, optimizer, batch_size=BATCH_SIZE) as node:
        for _ in node.steps(STEPS):
            optimizer.zero_grad()
            model(inputs).square().mean().backward()
            optimizer.step()
        steps = node.step
    Path(REPORT).write_text(
        json.dumps({"steps": steps, "device": str(model.weight.device), "torch": torch.__version__})
    )


if __name__ == "__main__":
    main()
