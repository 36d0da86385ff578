"""Hands an output of 2 MiB to native code that takes its address without asking Python, as pybind extensions do.

Here, that code is `to_dlpack`, which needs no compiler. The address must never be 0.
"""

import time

import torch
from torch import nn
from torch.utils import dlpack
from torch.utils.data import DataLoader, TensorDataset

device = "cuda" if torch.cuda.is_available() else "cpu"


class Net(nn.Linear):
    def forward(self, inputs):
        time.sleep(0.008)
        return super().forward(inputs)


torch.manual_seed(0)
points = torch.randn(6400, 8)
loader = DataLoader(TensorDataset(points, points[:, :4].argmax(1)), 64, shuffle=True)
model = Net(8, 8192).to(device)
optimizer = torch.optim.Adam(model.parameters(), 0.05)
missing = 0
for epoch in range(4):
    for inputs, labels in loader:
        logits = model(inputs.to(device))
        native = dlpack.from_dlpack(dlpack.to_dlpack(logits.detach()))
        missing += native.data_ptr() == 0
        nn.functional.cross_entropy(logits, labels.to(device)).backward()
        optimizer.step()
        optimizer.zero_grad()
print("RESULT", "WRONG" if missing else "OK", f"outputs_at_address_0={missing}")
