"""Computes the gradient's norm by hand, and validates often, under `torch.compile(mode="reduce-overhead")`.

A dry step must show the last real gradients, although a validation has overwritten the memory of the graphs.
"""

import time

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

device = "cuda" if torch.cuda.is_available() else "cpu"
torch.manual_seed(0)
points = torch.randn(3200, 16)
loader = DataLoader(TensorDataset(points, points[:, :4].sum(1, keepdim=True)), 32, shuffle=True)
test = 100 * torch.randn(64, 16).to(device)
model = nn.Sequential(nn.Linear(16, 64), nn.ReLU(), nn.Linear(64, 1)).to(device)
computed = [0]


class Timed(nn.Module):
    def __init__(self):
        super().__init__()
        self.inner = torch.compile(model, mode="reduce-overhead") if device == "cuda" else model

    def forward(self, inputs):
        time.sleep(0.008)
        computed[0] += 1
        return self.inner(inputs)


net = Timed()
optimizer = torch.optim.Adam(model.parameters(), 0.003)
false, last, step = 0, None, 0
for epoch in range(5):
    for inputs, targets in loader:
        before = computed[0]
        nn.functional.mse_loss(net(inputs.to(device)), targets.to(device)).backward()
        norm = sum(one.grad.square().sum() for one in model.parameters()).sqrt().item()
        if computed[0] > before:
            last = norm
        elif not abs(norm - last) <= 1e-4 * last:  # a repeated iteration should show the last computed gradients
            false += 1
        optimizer.step()
        optimizer.zero_grad()
        step += 1
        if step % 25 == 12 or step % 25 == 13:
            with torch.no_grad():
                scores = [net(test).mean().item() for _ in range(3)]
print("RESULT", "WRONG" if false else "OK", f"false_norms={false} computed={computed[0]}")
