"""Train a GAN with a script that was written for one machine; it runs under `--auto` of 2b954a5e, and under ours.

    adpsgd-node up --auto --epochs 4 tests/released/gan.py --sampler weighted

The script has what later versions treat differently in a new run: a loop variable that still refers to one of its
models, optimizers in another order than the models, and a seed of its own for the order of the samples.
"""

from __future__ import annotations

import argparse
import json
import time
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset, WeightedRandomSampler

SIZE, BATCH, EPOCHS = 240, 8, 4
SLOW_STEP_S = 0.5


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser()
    parser.add_argument("--sampler", choices=("shuffled", "weighted"), default="shuffled")
    parser.add_argument("--slow-after", type=int, help="wait to be stopped after so many steps, by making slow ones")
    parser.add_argument("--slow-until", type=Path, help="make slow steps until this file exists")
    parser.add_argument("--step-s", type=float, default=0.0, help="pause in each other step")
    parser.add_argument("--no-loop-variable", action="store_true", help="leave each model only one name")
    return parser.parse_args()


def build_loader(sampler: str) -> DataLoader:
    data = TensorDataset(torch.randn(SIZE, 4) + 2, torch.arange(SIZE))
    seeded = torch.Generator().manual_seed(7)
    if sampler == "shuffled":
        return DataLoader(data, BATCH, shuffle=True, generator=seeded)
    weights = [1.0 + row % 3 for row in range(SIZE)]
    return DataLoader(data, BATCH, sampler=WeightedRandomSampler(weights, SIZE, generator=seeded))


class Steps:
    """Notes each step that changes the model in `steps.jsonl`, and pauses after it."""

    def __init__(self, options: argparse.Namespace, optimizer: torch.optim.Adam) -> None:
        self._options, self._optimizer = options, optimizer
        self._made, self._updates = 0, 0
        optimizer.register_step_pre_hook(lambda *_: setattr(self, "_updates", self._count()))

    def note(self, rows: torch.Tensor) -> None:
        if self._count() == self._updates:
            return
        step = {"rows": rows.tolist(), "rate": self._optimizer.param_groups[0]["lr"], "updates": self._count()}
        with Path("steps.jsonl").open("a") as file:
            file.write(json.dumps(step) + "\n")
        self._made += 1
        after, until = self._options.slow_after, self._options.slow_until
        is_slow = (after is not None and self._made >= after) or (until is not None and not until.exists())
        time.sleep(SLOW_STEP_S if is_slow else self._options.step_s)

    def _count(self) -> int:
        return max((int(state["step"]) for state in self._optimizer.state.values()), default=0)


def main() -> None:
    options = parse()
    torch.manual_seed(3)
    loader = build_loader(options.sampler)
    # Two layers of each model have the same shape, so that only their names and their order tell them apart.
    generator = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Tanh(), nn.Linear(4, 4))
    judge = nn.Sequential(nn.Linear(4, 4), nn.Tanh(), nn.Linear(4, 4))
    for m in (generator, judge):
        nn.init.zeros_(m[0].bias)
    if options.no_loop_variable:
        del m
    for_judge = torch.optim.Adam(judge.parameters(), lr=0.001)
    for_generator = torch.optim.Adam(generator.parameters(), lr=0.001)
    schedule = torch.optim.lr_scheduler.LambdaLR(for_generator, lambda step: 1 - step / (EPOCHS * len(loader)))
    steps = Steps(options, for_generator)
    for _ in range(EPOCHS):
        for real, rows in loader:
            fake = generator(torch.randn_like(real))
            for_judge.zero_grad()
            ((judge(real) - 1).square() + judge(fake.detach()).square()).mean().backward()
            for_judge.step()
            for_generator.zero_grad()
            (judge(fake) - 1).square().mean().backward()
            for_generator.step()
            steps.note(rows)
            schedule.step()


if __name__ == "__main__":
    main()
