"""An ordinary training script for one machine, which knows nothing of adpsgd-node.

It trains a small transformer on bytes with AdamW, or a convolutional net with BatchNorm on curves with SGD. Each step's
backward pass sleeps until the step has lasted `--step-s`, so that many nodes fit on few cores.
"""

from __future__ import annotations

import argparse
import itertools
import json
import math
import time
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import DataLoader, TensorDataset

HEADS, CONTEXT, VOCABULARY = 2, 32, 128
FIRST_STEPS = 4


class Block(nn.Module):
    """One layer of the transformer."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.qkv, self.project = nn.Linear(width, 3 * width, bias=False), nn.Linear(width, width, bias=False)
        self.up, self.down = nn.Linear(width, 4 * width, bias=False), nn.Linear(4 * width, width, bias=False)
        for first, last in ((self.qkv, self.project), (self.up, self.down)):
            nn.init.normal_(first.weight, std=width**-0.5)
            nn.init.zeros_(last.weight)

    def forward(self, x: Tensor) -> Tensor:
        heads = (
            self.qkv(functional.layer_norm(x, x.shape[-1:])).view(len(x), CONTEXT, 3, HEADS, -1).permute(2, 0, 3, 1, 4)
        )
        mixed = functional.scaled_dot_product_attention(*heads.unbind(), is_causal=True)
        x = x + self.project(mixed.transpose(1, 2).reshape_as(x))
        return x + self.down(self.up(functional.layer_norm(x, x.shape[-1:])).relu())  # type: ignore[no-any-return]


class Transformer(nn.Module):
    """Predicts the next byte: [batch, 32] bytes to [batch, 128, 32] logits."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.tokens = nn.Parameter(0.02 * torch.randn(VOCABULARY, width))
        self.places = nn.Parameter(0.02 * torch.randn(CONTEXT, width))
        self.blocks = nn.Sequential(Block(width), Block(width))

    def forward(self, text: Tensor) -> Tensor:
        x = self.blocks(functional.embedding(text, self.tokens) + self.places)
        return functional.linear(functional.layer_norm(x, x.shape[-1:]), self.tokens).transpose(1, 2)


def convolutional(width: int) -> nn.Module:
    """Return a classifier of curves: [batch, 1, 40] values to [batch, 10] logits."""
    layers: list[nn.Module] = []
    for before, after in itertools.pairwise((1, width // 2, 3 * width // 4, width)):
        layers += [nn.Conv1d(before, after, 5, stride=2, padding=2, bias=False), nn.BatchNorm1d(after), nn.ReLU()]
    return nn.Sequential(*layers, nn.Flatten(), nn.Linear(5 * width, 10))


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", type=Path, help="file with inputs and labels, for training and held out")
    parser.add_argument("--epochs", type=int, required=True)
    parser.add_argument("--batch", type=int, required=True)
    parser.add_argument("--rate", type=float, required=True)
    parser.add_argument("--width", type=int, default=32)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--weights", type=Path, help="a model to go on from")
    parser.add_argument("--step-s", type=float, default=0.0)
    parser.add_argument("--start", type=Path, help="make no step before this file exists")
    parser.add_argument("--go-on", type=Path, help="make only the first steps before this file exists")
    return parser.parse_args()


def main(options: argparse.Namespace) -> None:
    """Train, and write the model, its held-out loss and the times of the last step and the end into this folder."""
    torch.set_num_threads(1)
    torch.manual_seed(options.seed)
    inputs, labels, test_inputs, test_labels = torch.load(options.data)
    loader = DataLoader(TensorDataset(inputs, labels), batch_size=options.batch, shuffle=True)
    optimizer: torch.optim.Optimizer
    if inputs.is_floating_point():
        model = convolutional(options.width)
        optimizer = torch.optim.SGD(model.parameters(), options.rate, momentum=0.9, weight_decay=5e-4)
    else:
        model = Transformer(options.width)
        optimizer = torch.optim.AdamW(model.parameters(), options.rate, (0.9, 0.95), weight_decay=0.1, fused=True)
    if options.weights:
        model.load_state_dict(torch.load(options.weights))
    steps = options.epochs * len(loader)
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: warm_cosine(step / steps))

    if options.start:
        wait_for(options.start)
    compute = SimulatedCompute(model, options.step_s)
    for _ in range(options.epochs):
        for batch, wanted in loader:
            compute.begin_iteration()
            optimizer.zero_grad()
            functional.cross_entropy(model(batch), wanted).backward()
            if not inputs.is_floating_point():
                nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            scheduler.step()
            if options.go_on and scheduler.last_epoch >= FIRST_STEPS and not options.go_on.exists():
                wait_for(options.go_on)
    ended = time.time()

    with torch.no_grad():
        loss = functional.cross_entropy(model.eval()(test_inputs), test_labels).item()
    torch.save(model.state_dict(), "weights.pt")
    Path("result.json").write_text(json.dumps({"loss": loss, "last_step": compute.ended_at, "ended": ended}))


class SimulatedCompute:
    """Makes each backward pass of a model sleep until `seconds` have passed since the one before.

    A dry iteration has no backward pass, and so does not sleep. Its own time comes on top, as on a real machine.
    """

    def __init__(self, model: nn.Module, seconds: float) -> None:
        self.ended_at = 0.0
        """When the last backward pass has ended, by `time.time`."""
        self._seconds = seconds
        self._due = self._began = time.monotonic()
        self._has_slept = True
        next(model.parameters()).register_post_accumulate_grad_hook(self._sleep)

    def begin_iteration(self) -> None:
        now = time.monotonic()
        if not self._has_slept:
            self._due += now - self._began
        self._began, self._has_slept = now, False

    def restart(self) -> None:
        """Count the `seconds` of the next backward pass from here."""
        self._due = time.monotonic()

    def _sleep(self, _: Tensor) -> None:
        self._due = max(self._due + self._seconds, time.monotonic())
        time.sleep(max(0.0, self._due - time.monotonic()))
        self._has_slept, self.ended_at = True, time.time()


def wait_for(file: Path) -> None:
    """Create the file `ready` for the benchmark, then block until the benchmark creates `file`."""
    Path("ready").touch()
    while not file.exists():
        time.sleep(0.01)  # a new file wakes no process


def warm_cosine(done: float) -> float:
    """Return the factor on the rate: a warm-up, then a cosine down to a tenth."""
    return 0.1 + 0.9 * done / 0.05 if done < 0.05 else 0.1 + 0.45 * (1 + math.cos(math.pi * min(1.0, done)))


if __name__ == "__main__":
    main(parse())
