"""A script for one machine, which counts its steps and accumulates gradients. Replace it by your own."""

import torch
from torch import nn

STEPS, ACCUMULATION = 2000, 4

torch.manual_seed(0)
directions = torch.randn(16, 8) / 4


def examples(count):
    points = torch.randn(count, 16)
    return points, torch.cos(points @ directions).sum(1, keepdim=True) + 0.3 * torch.randn(count, 1)


test_points, test_values = examples(4000)
model = nn.Sequential(nn.Linear(16, 128), nn.ReLU(), nn.Linear(128, 1))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, T_max=STEPS)
for step in range(STEPS):
    for _ in range(ACCUMULATION):
        points, values = examples(16)
        loss = nn.functional.mse_loss(model(points), values) / ACCUMULATION
        loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    schedule.step()
    if (step + 1) % 500 == 0:
        with torch.no_grad():
            print(f"step {step + 1}: held-out loss {nn.functional.mse_loss(model(test_points), test_values):.4f}")
