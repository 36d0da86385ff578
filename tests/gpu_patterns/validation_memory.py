"""Frees its gradients before each validation, as scripts do whose validation needs the memory.

The node must not keep them alive.
"""

import time

import torch
from torch import nn
from torch.multiprocessing.reductions import StorageWeakRef
from torch.utils.data import DataLoader, TensorDataset

device = "cuda" if torch.cuda.is_available() else "cpu"
width = 4096 if device == "cuda" else 64
used = torch.cuda.memory_allocated if device == "cuda" else lambda: 0


class Net(nn.Sequential):
    def forward(self, inputs):
        time.sleep(0.01)
        return super().forward(inputs)


torch.manual_seed(0)
points = torch.randn(3200, 16)
loader = DataLoader(TensorDataset(points, points[:, :1]), 32, shuffle=True)
model = Net(nn.Linear(16, width), nn.Linear(width, width), nn.Linear(width, 1)).to(device)
optimizer = torch.optim.SGD(model.parameters(), 1e-4)
base, alive, extra = used(), 0, []
for epoch in range(5):
    for inputs, targets in loader:
        nn.functional.mse_loss(model(inputs.to(device)), targets.to(device)).backward()
        optimizer.step()
        gradient = StorageWeakRef(model[1].weight.grad.untyped_storage())
        optimizer.zero_grad(set_to_none=True)
    with torch.no_grad():
        model(points[:32].to(device))
    alive += not gradient.expired()
    extra.append((used() - base) >> 20)
print("RESULT", "WRONG" if alive else "OK", f"gradients_alive={alive} of 5 validations, extra_mib={extra}")
