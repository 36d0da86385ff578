"""Saves after each epoch as pix2pix does: `model.cpu()`, `torch.save`, and `model.to(device)`.

The nodes must agree on the model before it is moved, and train on afterward.
"""

import io
import time

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

device = "cuda" if torch.cuda.is_available() else "cpu"
torch.manual_seed(0)
points = torch.randn(3200, 16)
loader = DataLoader(TensorDataset(points, points[:, :4].sum(1, keepdim=True)), 32, shuffle=True)


class Net(nn.Sequential):
    def forward(self, inputs):
        time.sleep(0.01)
        return super().forward(inputs)


model = Net(nn.Linear(16, 64), nn.ReLU(), nn.Linear(64, 1)).to(device)
optimizer = torch.optim.Adam(model.parameters(), 0.003)
for epoch in range(6):
    for inputs, targets in loader:
        optimizer.zero_grad()
        nn.functional.mse_loss(model(inputs.to(device)), targets.to(device)).backward()
        optimizer.step()
    torch.save(model.cpu().state_dict(), io.BytesIO())
    model.to(device)
    print("saved epoch", epoch, flush=True)
test = torch.randn(500, 16, generator=torch.Generator().manual_seed(1)).to(device)
with torch.no_grad():
    loss = nn.functional.mse_loss(model(test), test[:, :4].sum(1, keepdim=True)).item()
print("RESULT", "OK" if loss < 0.1 else "WRONG", f"held_out={loss:.4f}")
