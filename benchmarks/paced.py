"""An unchanged script for `features.py`: a large model at a GPU's pace, which validates after each epoch.

    python benchmarks/paced.py LOG MILLIONS EPOCHS [DEVICE]

Simulated compute adds 0.1 s to each real backward pass. Only a small net learns. The large tensors have Adam's state,
and each step changes some values in each MiB of them, so the nodes must send them all.

LOG gets the id of the process, and then the time of each step that changes the model. LOG.waits gets the seconds of the
longest iteration near the loop's start, where a node joins, and near its end, where the node finishes.

A short run of a large model cannot afford an agreement. To time one, set `PACED_FREE_S` to the seconds that it may
take.
"""

import importlib
import os
import sys
import time

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

STEP_S, EPOCH_STEPS = 0.1, 100
TENSOR_ELEMENTS, STRIDE = 2_500_000, 1 << 14

log, millions, epochs = sys.argv[1], float(sys.argv[2]), int(sys.argv[3])
device = sys.argv[4] if len(sys.argv) > 4 else "cpu"
if device == "sim":
    importlib.import_module("support.sim_device").register()
if free_s := os.environ.get("PACED_FREE_S"):
    vars(importlib.import_module("adpsgd_node.core.agreement.budget"))["FREE_S"] = float(free_s)
times = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
os.write(times, f"{os.getpid()}\n".encode())


class Net(nn.Module):
    def __init__(self, elements: int) -> None:
        super().__init__()
        sizes = [min(TENSOR_ELEMENTS, elements - start) for start in range(0, elements, TENSOR_ELEMENTS)]
        self.large = nn.ParameterList(torch.rand(size) for size in sizes)
        self.layers = nn.Sequential(nn.Linear(32, 64), nn.ReLU(), nn.Linear(64, 1))

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        outputs: torch.Tensor = self.layers(inputs)
        return outputs


def move_large_tensors(*_: object) -> None:
    if last_bias.grad is not None and (change := 0.001 * last_bias.grad.sign().item()):
        for tensor in model.large:
            tensor.data[::STRIDE] -= change
        os.write(times, f"{time.monotonic()}\n".encode())


class PacedAdamW(torch.optim.AdamW):
    def step(self, closure: None = None) -> None:  # type: ignore[override]
        super().step(closure)
        move_large_tensors()


torch.set_num_threads(1)
torch.manual_seed(0)
points = torch.randn(32 + 16 * EPOCH_STEPS, 32)
values = points[:, :4].sum(1, keepdim=True).sin()
loader = DataLoader(TensorDataset(points[32:], values[32:]), batch_size=16, shuffle=True)
model = Net(round(millions * 1e6)).to(device)
*_, last_bias = model.layers.parameters()
last_bias.register_hook(lambda _: time.sleep(STEP_S))  # simulated compute
optimizer = PacedAdamW(model.parameters(), lr=0.003)
for large in model.large:
    moments = {"exp_avg": torch.ones_like(large), "exp_avg_sq": torch.ones_like(large)}
    optimizer.state[large] = {"step": torch.tensor(1.0), **moments}
ends = [time.monotonic()]
for _ in range(epochs):
    for inputs, targets in loader:
        optimizer.zero_grad()
        nn.functional.mse_loss(model(inputs.to(device)), targets.to(device)).backward()
        optimizer.step()
        ends.append(time.monotonic())
    with torch.no_grad():
        print("held-out loss", nn.functional.mse_loss(model(points[:32].to(device)), values[:32].to(device)).item())
seconds = torch.tensor([*ends, time.monotonic()], dtype=torch.float64).diff()
with open(f"{log}.waits", "w") as file:
    print(seconds[: EPOCH_STEPS // 2].max().item(), seconds[-EPOCH_STEPS // 2 :].max().item(), file=file)
