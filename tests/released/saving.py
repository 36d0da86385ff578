"""Train by epochs, and keep a best model, a log and a history; the script runs under `--auto` of 2e446208, and ours.

    adpsgd-node up --auto tests/released/saving.py RESULTS

Each file names the start that wrote it, by its working folder. The second epoch has the best score.
"""

from __future__ import annotations

import json
import math
import os
import sys
import time
from pathlib import Path

import torch
from torch.utils.data import DataLoader, TensorDataset

EPOCHS = 8
SLOW_STEP_S, HANG_S = 0.3, 600


def main() -> None:
    results, start = Path(sys.argv[1]), Path.cwd().name
    results.mkdir(exist_ok=True)
    torch.manual_seed(3)
    loader = DataLoader(TensorDataset(torch.randn(160, 16), torch.randn(160, 4)), 8, shuffle=True)
    model = torch.nn.Linear(16, 4)
    optimizer = torch.optim.Adam(model.parameters(), lr=0.001)
    best, history = math.inf, []
    for epoch in range(EPOCHS):
        for inputs, answers in loader:
            optimizer.zero_grad()
            loss = (model(inputs) - answers).square().mean()
            loss.backward()
            optimizer.step()
            time.sleep(SLOW_STEP_S if os.environ.get("SLOW_EPOCH") == str(epoch) else 0)
        score = loss.item() + 10 * abs(epoch - 1)
        history.append(score)
        if score < best:
            best = score
            torch.save({"model": model.state_dict(), "start": start}, results / "best.pt")
        (results / f"epoch-{epoch}.txt").write_text(f"{start}\n")
        with (results / "log.csv").open("a") as log:
            print(epoch, score, start, sep=",", file=log)
        if os.environ.get("HANG_AFTER_EPOCH") == str(epoch):
            print("the script hangs", flush=True)
            time.sleep(HANG_S)
    (results / "history.json").write_text(json.dumps(history))


if __name__ == "__main__":
    main()
