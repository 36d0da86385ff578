"""Compiles a frozen encoder and a trained head, each with `mode="reduce-overhead"`.

The features have 2 MiB, and must die where they have died in the recording.
"""

import time

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

device = "cuda" if torch.cuda.is_available() else "cpu"
torch.manual_seed(0)
points = torch.randn(6400, 16)
loader = DataLoader(TensorDataset(points, points[:, :1]), 64, shuffle=True)


class Timed(nn.Module):
    def __init__(self, inner):
        super().__init__()
        self.inner = torch.compile(inner, mode="reduce-overhead") if device == "cuda" else inner

    def forward(self, inputs):
        time.sleep(0.004)
        return self.inner(inputs)


encoder = Timed(nn.Linear(16, 8192, bias=False).to(device).requires_grad_(False))
head = Timed(nn.Linear(8192, 1, bias=False).to(device))
optimizer = torch.optim.SGD(head.parameters(), 2e-5)
losses = []
for epoch in range(5):
    for inputs, targets in loader:
        torch.compiler.cudagraph_mark_step_begin()
        loss = nn.functional.mse_loss(head(encoder(inputs.to(device))), targets.to(device))
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        losses.append(loss.item())
print("RESULT", "OK" if losses[-1] < losses[0] / 2 else "WRONG", f"first={losses[0]:.4f} last={losses[-1]:.4f}")
