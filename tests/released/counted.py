"""Train with a script that ends by its own count of steps; it runs under `--auto` of b4f973a7, and under ours.

    adpsgd-node up --auto --steps 300 tests/released/counted.py

Under that release, `step` counts the calls of `optimizer.step()` in this process. In a new run it shows the run's step.
"""

from __future__ import annotations

import argparse
import json
import time
from pathlib import Path

import torch
from torch.utils.data import DataLoader, TensorDataset

SIZE, BATCH, STEPS = 800, 8, 300
SLOW_STEP_S = 0.3


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--slow-until", type=Path, help="make slow steps until this file exists")
    parser.add_argument("--step-s", type=float, default=0.0, help="pause in each other step")
    options = parser.parse_args()
    torch.manual_seed(3)
    data = TensorDataset(torch.randn(SIZE, 16), torch.randn(SIZE, 4), torch.arange(SIZE))
    loader, model = DataLoader(data, BATCH, shuffle=True), torch.nn.Linear(16, 4)
    optimizer = torch.optim.Adam(model.parameters(), lr=0.001)
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: max(0.0, 1 - step / STEPS))
    step = 0
    while step < STEPS:
        for inputs, answers, rows in loader:
            optimizer.zero_grad()
            (model(inputs) - answers).square().mean().backward()
            optimizer.step()
            updates = max((int(state["step"]) for state in optimizer.state.values()), default=0)
            with Path("steps.jsonl").open("a") as file:
                made = {"counter": step, "rows": rows.tolist(), "updates": updates}
                print(json.dumps({**made, "rate": optimizer.param_groups[0]["lr"]}), file=file)
            schedule.step()
            step += 1
            if step >= STEPS:
                break
            is_slow = options.slow_until is not None and not options.slow_until.exists()
            time.sleep(SLOW_STEP_S if is_slow else options.step_s)


if __name__ == "__main__":
    main()
