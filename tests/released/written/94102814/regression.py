"""Fit a small MLP to generated points on one CPU core, and save it as `model.pt`. Nothing is downloaded."""

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

torch.set_num_threads(1)
torch.manual_seed(0)
directions = torch.randn(32, 64) / 5


def examples(count):  # points, and noisy values of a sum of 64 waves
    points = torch.randn(count, 32)
    waves = torch.cos(points @ directions + torch.arange(64)).sum(1, keepdim=True) / 5
    return points, waves + 0.3 * torch.randn(count, 1)


loader = DataLoader(TensorDataset(*examples(160_000)), batch_size=256, shuffle=True)
test_points, test_values = examples(20_000)
model = nn.Sequential(nn.Linear(32, 512), nn.ReLU(), nn.Linear(512, 512), nn.ReLU(), nn.Linear(512, 1))
optimizer = torch.optim.AdamW(model.parameters(), lr=2e-3)
epochs = 5
schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, T_max=epochs * len(loader))
for epoch in range(epochs):
    for points, values in loader:
        loss = nn.functional.mse_loss(model(points), values)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        schedule.step()
with torch.no_grad():
    print(f"held-out loss {nn.functional.mse_loss(model(test_points), test_values):.4f}")
torch.save(model.state_dict(), "model.pt")
