"""The everyday script for one machine: it validates after each epoch, stops early, and tests its best epoch's model.

It trains the convolutional net of `script.py` with SGD. A training batch sleeps in its backward pass until it has
lasted `--step-s`, and a batch of the validation for a third of that, so that many nodes fit on few cores.
"""

from __future__ import annotations

import argparse
import json
import math
import time
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import DataLoader, TensorDataset

from speed_up.script import SimulatedCompute, convolutional, parse, wait_for

PATIENCE = 5
VALIDATED_PART = 0.2
"""Of the file's training data."""
FORWARD_PART = 1 / 3
"""Of a step's time."""

Loader = DataLoader[tuple[Tensor, ...]]


def train(model: nn.Module, loader: Loader, optimizer: torch.optim.Optimizer, compute: SimulatedCompute) -> None:
    model.train()
    for batch, wanted in loader:
        compute.restart()
        optimizer.zero_grad()
        functional.cross_entropy(model(batch), wanted).backward()
        optimizer.step()


@torch.no_grad()
def validate(model: nn.Module, loader: Loader, step_s: float) -> float:
    model.eval()
    total, count = 0.0, 0
    for batch, wanted in loader:
        due = time.monotonic() + FORWARD_PART * step_s
        total += functional.cross_entropy(model(batch), wanted, reduction="sum").item()
        count += len(batch)
        time.sleep(max(0.0, due - time.monotonic()))  # simulated compute
    return total / count


def main(options: argparse.Namespace) -> None:
    """Train. Write the best model's held-out loss, the epochs and their length, and the time of the end."""
    torch.set_num_threads(1)
    torch.manual_seed(options.seed)
    inputs, labels, test_inputs, test_labels = torch.load(options.data)
    kept = round(VALIDATED_PART * len(inputs))
    training = DataLoader(TensorDataset(inputs[kept:], labels[kept:]), batch_size=options.batch, shuffle=True)
    validation = DataLoader(TensorDataset(inputs[:kept], labels[:kept]), batch_size=options.batch)
    epoch_steps = len(training) + FORWARD_PART * len(validation)
    model = convolutional(options.width)
    optimizer = torch.optim.SGD(model.parameters(), options.rate, momentum=0.9)

    wait_for(options.start)
    compute = SimulatedCompute(model, options.step_s)
    best, waited, history = math.inf, 0, []
    for _ in range(options.epochs):
        train(model, training, optimizer, compute)
        loss = validate(model, validation, options.step_s)
        history.append(loss)
        if loss < best:
            best, waited = loss, 0
            torch.save(model.state_dict(), "best.pt")
        else:
            waited += 1
            if waited >= PATIENCE:
                break
    model.load_state_dict(torch.load("best.pt"))
    ended = time.time()

    with torch.no_grad():
        test_loss = functional.cross_entropy(model.eval()(test_inputs), test_labels).item()
    epochs = {"epochs": len(history), "epoch_steps": epoch_steps}
    result = {"loss": test_loss, "last_step": compute.ended_at, "ended": ended, **epochs}
    Path("result.json").write_text(json.dumps(result))


if __name__ == "__main__":
    main(parse())
