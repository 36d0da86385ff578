"""Captures forward and backward in a CUDA graph, and calls `optimizer.step()` after each replay.

On the CPU, gradients that are written by hand stand for a replay.

Refused: The nodes share a script's steps by its calls of backward()
"""

import time

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

device = "cuda" if torch.cuda.is_available() else "cpu"
torch.manual_seed(0)
points = torch.randn(3200, 16)
loader = DataLoader(TensorDataset(points, points[:, :4].sum(1, keepdim=True)), 32, shuffle=True)
model = nn.Linear(16, 1).to(device)
optimizer = torch.optim.SGD(model.parameters(), 0.005)
static_inputs, static_targets = (part.to(device) for part in next(iter(loader)))


def forward_and_backward():
    nn.functional.mse_loss(model(static_inputs), static_targets).backward()


def warm_up():
    for _ in range(3):
        optimizer.zero_grad(set_to_none=True)
        forward_and_backward()
        optimizer.step()
    optimizer.zero_grad(set_to_none=True)


if device == "cuda":
    side = torch.cuda.Stream()
    side.wait_stream(torch.cuda.current_stream())
    with torch.cuda.stream(side):
        warm_up()
    torch.cuda.current_stream().wait_stream(side)
    graph = torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph):
        forward_and_backward()
    replay = graph.replay
else:
    warm_up()
    forward_and_backward()
    weight, bias = model.weight.grad, model.bias.grad

    def replay():
        error = (static_inputs @ model.weight.data.T + model.bias.data - static_targets) / 16
        weight.data.copy_(error.T @ static_inputs), bias.data.copy_(error.sum(0))


replays = lost = 0
for epoch in range(6):
    for inputs, targets in loader:
        static_inputs.copy_(inputs), static_targets.copy_(targets)
        replay()
        time.sleep(0.01)
        optimizer.step()
        replays, lost = replays + 1, lost + (model.weight.grad is None)
test = torch.randn(500, 16, generator=torch.Generator().manual_seed(1)).to(device)
with torch.no_grad():
    loss = nn.functional.mse_loss(model(test), test[:, :4].sum(1, keepdim=True)).item()
print(
    "RESULT",
    "OK" if loss < 0.005 and not lost else "WRONG",
    f"held_out={loss:.4f} replays={replays} lost_gradients={lost}",
)
