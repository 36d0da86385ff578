"""Train by a count of steps, and keep a moving average; the script runs under `--auto` of 4d27ec06, and under ours.

    adpsgd-node up --auto --counter scheduled tests/released/averaged.py

The loop gives the run its target. `step` follows the run by itself, and `scheduled` as the option names it.
"""

from __future__ import annotations

import argparse
import copy
import json
import time
from pathlib import Path

import torch
from torch.utils.data import DataLoader, TensorDataset

SIZE, BATCH, STEPS = 800, 8, 300
SLOW_STEP_S = 0.3


class Average:
    """A moving average of a model's weights, which the script itself never stores."""

    def __init__(self, model: torch.nn.Module) -> None:
        self.module, self.updates = copy.deepcopy(model), 0

    @torch.no_grad()
    def update(self, model: torch.nn.Module) -> None:
        self.updates += 1
        for own, weight in zip(self.module.parameters(), model.parameters(), strict=True):
            own.lerp_(weight, 0.01)


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--slow-until", type=Path, help="make slow steps until this file exists")
    parser.add_argument("--step-s", type=float, default=0.0, help="pause in each other step")
    options = parser.parse_args()
    torch.manual_seed(3)
    data = TensorDataset(torch.randn(SIZE, 16), torch.randn(SIZE, 4), torch.arange(SIZE))
    loader, model = DataLoader(data, BATCH, shuffle=True), torch.nn.Linear(16, 4)
    optimizer, average = torch.optim.Adam(model.parameters(), lr=0.001), Average(model)
    step = scheduled = 0
    while step < STEPS:
        for inputs, answers, rows in loader:
            optimizer.param_groups[0]["lr"] = 0.001 * max(0.0, 1 - scheduled / STEPS)
            optimizer.zero_grad()
            (model(inputs) - answers).square().mean().backward()
            before = model.weight.detach().clone()
            optimizer.step()
            made = {
                "counter": step,
                "rows": rows.tolist(),
                "rate": optimizer.param_groups[0]["lr"],
                "updates": max((int(state["step"]) for state in optimizer.state.values()), default=0),
                "average": average.module.weight[0, :4].tolist(),
                "averaged": average.updates,
            }
            if not torch.equal(before, model.weight):
                with Path("steps.jsonl").open("a") as file:
                    print(json.dumps(made), file=file)
            average.update(model)
            scheduled += 1
            step += 1
            if step >= STEPS:
                break
            is_slow = options.slow_until is not None and not options.slow_until.exists()
            time.sleep(SLOW_STEP_S if is_slow else options.step_s)
    torch.save(model.state_dict(), "last.pt")


if __name__ == "__main__":
    main()
