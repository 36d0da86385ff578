"""A small PyTorch script whose result depends on all that a node stores: a best model, and random frozen parameters.

With `SLOW` in its environment, the script makes slow steps, and evaluates its model once.
"""

from __future__ import annotations

import os
import time

import torch
from torch import nn

import adpsgd_node

BEST_STEP, BATCH, SLOW_STEP_S = 10, 8, 0.05


def main() -> None:
    torch.set_num_threads(1)
    torch.seed()  # so that each start creates other frozen parameters
    model = nn.Sequential(nn.Linear(16, 16).requires_grad_(False), nn.Linear(16, 16), nn.Linear(16, 1))
    optimizer = torch.optim.Adam(model[1:].parameters(), lr=0.01)
    with adpsgd_node.join(model, optimizer, batch_size=BATCH) as node:
        while not node.should_stop:
            optimizer.zero_grad()
            (model(torch.randn(BATCH, 16)) - 1).square().mean().backward()
            optimizer.step()
            if node.step == BEST_STEP and "SLOW" in os.environ:
                print(f"evaluated, kept: {node.keep_best(1.0)}", flush=True)
            time.sleep(SLOW_STEP_S if "SLOW" in os.environ else 0)


if __name__ == "__main__":
    main()
