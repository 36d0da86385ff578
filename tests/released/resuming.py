"""Train by epochs, and resume from `last.pt`; the script runs under `--auto` of 94102814, and ours.

    adpsgd-node up --auto tests/released/resuming.py RESULTS

At its end, it prints how many updates its optimizer has had in all starts.
"""

from __future__ import annotations

import os
import sys
import time
from pathlib import Path

import torch
from torch.utils.data import DataLoader, TensorDataset

EPOCHS = 8
SLOW_STEP_S, HANG_S = 0.3, 600


def main() -> None:
    last = Path(sys.argv[1], "last.pt")
    last.parent.mkdir(exist_ok=True)
    torch.manual_seed(3)
    loader = DataLoader(TensorDataset(torch.randn(160, 16), torch.randn(160, 4)), 8, shuffle=True)
    model = torch.nn.Linear(16, 4)
    optimizer = torch.optim.Adam(model.parameters(), lr=0.001)
    first = 0
    if last.exists():
        saved = torch.load(last)
        model.load_state_dict(saved["model"])
        optimizer.load_state_dict(saved["optimizer"])
        first = saved["epoch"] + 1
    for epoch in range(first, EPOCHS):
        for inputs, answers in loader:
            optimizer.zero_grad()
            (model(inputs) - answers).square().mean().backward()
            optimizer.step()
            time.sleep(SLOW_STEP_S if os.environ.get("SLOW_EPOCH") == str(epoch) else 0)
        torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict(), "epoch": epoch}, last)
        if os.environ.get("HANG_AFTER_EPOCH") == str(epoch):
            print("the script hangs", flush=True)
            time.sleep(HANG_S)
    print(f"began in epoch {first}, and has {int(optimizer.state[model.weight]['step'])} updates")


if __name__ == "__main__":
    main()
