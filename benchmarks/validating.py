"""An unchanged script for `features.py`, which validates after each epoch and keeps its best model.

    python benchmarks/validating.py LOG WIDTH EPOCHS

LOG gets the id of the process, and then the time of each step that changes the model. Simulated compute adds 50 ms to
each real backward pass.
"""

import math
import os
import sys
import time

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

STEP_S = 0.05

log, width, epochs = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
times = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
os.write(times, f"{os.getpid()}\n".encode())

torch.set_num_threads(1)
torch.manual_seed(0)
points = torch.randn(416, 32)
values = points[:, :4].sum(1, keepdim=True).sin()
loader = DataLoader(TensorDataset(points[32:], values[32:]), batch_size=8, shuffle=True)
last = nn.Linear(width, 1)
model = nn.Sequential(nn.Linear(32, width), nn.ReLU(), nn.Linear(width, width), nn.ReLU(), last)
last.bias.register_hook(lambda _: time.sleep(STEP_S))  # simulated compute
optimizer, best = torch.optim.AdamW(model.parameters(), lr=0.1 / width, fused=True), math.inf
for _ in range(epochs):
    for inputs, targets in loader:
        optimizer.zero_grad()
        nn.functional.mse_loss(model(inputs), targets).backward()
        before = last.weight.detach().clone()
        optimizer.step()
        if not torch.equal(before, last.weight):
            os.write(times, f"{time.monotonic()}\n".encode())
    with torch.no_grad():
        loss = nn.functional.mse_loss(model(points[:32]), values[:32]).item()
    if loss < best:
        best = loss
        torch.save(model.state_dict(), f"{log}.best.pt")
