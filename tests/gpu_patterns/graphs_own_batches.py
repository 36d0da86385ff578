"""Reads slices of data that lies on the GPU, under `torch.compile(mode="reduce-overhead")`.

Dry iterations compute the forward pass without a backward pass. torch must not record further graphs for that.
"""

import time
import warnings

import torch
from torch import nn

device = "cuda" if torch.cuda.is_available() else "cpu"
torch.manual_seed(0)
points = torch.randn(3200, 16).to(device)
wanted = points[:, :4].sum(1, keepdim=True)
model = nn.Sequential(nn.Linear(16, 64), nn.ReLU(), nn.Linear(64, 1)).to(device)
times = []


class Timed(nn.Module):
    def __init__(self):
        super().__init__()
        self.inner = torch.compile(model, mode="reduce-overhead") if device == "cuda" else model

    def forward(self, inputs):
        time.sleep(0.006)
        began = time.perf_counter()
        outputs = self.inner(inputs)
        times.append(time.perf_counter() - began)
        return outputs


warnings.simplefilter("default")
net = Timed()
optimizer = torch.optim.Adam(model.parameters(), 0.003)
for epoch in range(6):
    for first in range(0, 3200, 32):
        outputs = net(points[first : first + 32])
        nn.functional.mse_loss(outputs, wanted[first : first + 32]).backward()
        optimizer.step()
        optimizer.zero_grad()
graphs = 0
if device == "cuda":
    from torch._inductor.cudagraph_trees import get_manager

    graphs = get_manager(0).new_graph_id().id
test = torch.randn(500, 16, generator=torch.Generator().manual_seed(1)).to(device)
with torch.no_grad():
    loss = nn.functional.mse_loss(model(test), test[:, :4].sum(1, keepdim=True)).item()
print(
    "RESULT",
    "OK" if loss < 0.1 and graphs <= 4 else "WRONG",
    f"graphs={graphs} held_out={loss:.4f} calls={len(times)} later_calls_s={sum(times[4:]):.2f}",
)
