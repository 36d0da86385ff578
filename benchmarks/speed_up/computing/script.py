"""An ordinary training script that computes on one thread. It has four models, whose steps take from 2 to 70 ms."""

from __future__ import annotations

import argparse
import json
import sysconfig
import time
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import DataLoader, TensorDataset

from speed_up.script import CONTEXT, VOCABULARY, Transformer, warm_cosine

FEATURES, NOISE = 32, 0.3
HELD_OUT_POINTS, HELD_OUT_WINDOWS = 16384, 2048


class Residual(nn.Sequential):
    """A block of the deep model."""

    def forward(self, x: Tensor) -> Tensor:
        return x.add(super().forward(x), alpha=0.1)  # type: ignore[no-untyped-call]


def new_model(name: str) -> nn.Module:
    if name == "line":
        return nn.Linear(FEATURES, 1)
    if name == "mlp":
        return nn.Sequential(nn.Linear(FEATURES, 512), nn.ReLU(), nn.Linear(512, 512), nn.ReLU(), nn.Linear(512, 1))
    if name == "deep":
        blocks = (Residual(nn.LayerNorm(FEATURES), nn.ReLU(), nn.Linear(FEATURES, FEATURES)) for _ in range(75))
        return nn.Sequential(*blocks, nn.Linear(FEATURES, 1))
    return Transformer(width=128)


def points(count: int, seed: int, *, linear: bool) -> TensorDataset:
    """Return inputs [count, 32] with noisy targets [count, 1]. The function to learn does not depend on the seed."""
    fixed, draws = torch.Generator().manual_seed(0), torch.Generator().manual_seed(seed)
    inputs = torch.randn(count, FEATURES, generator=draws)
    if linear:
        # Correlated inputs make a linear model slow to learn: their principal axes differ by a factor of 630.
        targets = inputs.sum(1, keepdim=True) / FEATURES**0.5
        axes = torch.linalg.qr(torch.randn(FEATURES, FEATURES, generator=fixed)).Q
        inputs = (30 * inputs * torch.logspace(0, -2.8, FEATURES)) @ axes
    else:
        # A sum of 64 waves. The later ones are weaker, so a model learns one after the other.
        directions = torch.randn(FEATURES, 64, generator=fixed) / FEATURES**0.5
        targets = torch.cos(1.2 * inputs @ directions + torch.arange(64)) @ torch.arange(2.0, 66)[:, None] ** -0.5
    return TensorDataset(inputs, targets + NOISE * torch.randn(count, 1, generator=draws))


def windows(count: int, files: list[Path]) -> TensorDataset:
    """Return evenly spaced windows [count, 32] of the text in these files, and the byte after each of their bytes."""
    text = torch.frombuffer(bytearray().join(file.read_bytes() for file in files), dtype=torch.uint8)
    starts = torch.linspace(0, len(text) - CONTEXT - 1, count).long()
    found = text[starts[:, None] + torch.arange(CONTEXT + 1)].long().clamp(max=VOCABULARY - 1)
    return TensorDataset(found[:, :-1], found[:, 1:])


def datasets(name: str, samples: int) -> tuple[TensorDataset, TensorDataset]:
    """Return the data to train on, and the data that is held out. The language model reads Python's own source."""
    if name != "language":
        return points(samples, 1, linear=name == "line"), points(HELD_OUT_POINTS, 2, linear=name == "line")
    files = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
    return windows(samples, [file for file in files if file not in files[::10]]), windows(HELD_OUT_WINDOWS, files[::10])


def loss_of(model: nn.Module, inputs: Tensor, targets: Tensor) -> Tensor:
    return (functional.mse_loss if targets.is_floating_point() else functional.cross_entropy)(model(inputs), targets)


def train(model: nn.Module, loader: DataLoader[tuple[Tensor, ...]], epochs: int, rate: float) -> dict[str, float]:
    """Train the model. Return the steps, their speed without the first and last tenth, and when training took place."""
    optimizer = torch.optim.AdamW(model.parameters(), rate, weight_decay=0.0, fused=True)
    steps = epochs * len(loader)
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: warm_cosine(step / steps) - 0.1)
    times = []
    for _ in range(epochs):
        for inputs, targets in loader:
            loss = loss_of(model, inputs, targets)
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            schedule.step()
            times.append(time.time())
    middle = times[len(times) // 10 : len(times) * 9 // 10]
    speed = (len(middle) - 1) / (middle[-1] - middle[0])
    real_steps = int(next(iter(optimizer.state.values()))["step"])
    return {"steps": real_steps, "steps_per_s": speed, "began": times[0], "ended": time.time()}


def write_result(model: nn.Module, held_out: TensorDataset, timing: dict[str, float]) -> None:
    with torch.no_grad():
        loss = loss_of(model.eval(), *held_out.tensors).item()
    parameters = sum(parameter.numel() for parameter in model.parameters())
    Path("result.json").write_text(json.dumps({"loss": loss, "parameters": parameters, **timing}))


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("model", choices=["line", "mlp", "deep", "language"])
    parser.add_argument("--samples", type=int, required=True, help="of an epoch")
    parser.add_argument("--epochs", type=float, required=True)
    parser.add_argument("--batch", type=int, required=True)
    parser.add_argument("--rate", type=float, required=True)
    parser.add_argument("--seed", type=int, default=0)
    return parser.parse_args()


def main(options: argparse.Namespace) -> None:
    torch.manual_seed(options.seed)
    data, held_out = datasets(options.model, options.samples)
    model, loader = new_model(options.model), DataLoader(data, batch_size=options.batch, shuffle=True)
    write_result(model, held_out, train(model, loader, int(options.epochs), options.rate))


if __name__ == "__main__":
    main(parse())
