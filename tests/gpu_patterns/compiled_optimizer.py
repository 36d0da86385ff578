"""Compiles `optimizer.step()` with CUDA graphs, a capturable Adam, a rate that is a tensor, and a scheduler.

The step must not be compiled or recorded again and again. On the CPU, it is only traced.
"""

import time

import torch
from torch import nn
from torch._dynamo.utils import counters
from torch.utils.data import DataLoader, TensorDataset

device = "cuda" if torch.cuda.is_available() else "cpu"
torch.manual_seed(0)
points = torch.randn(3200, 16)
loader = DataLoader(TensorDataset(points, points[:, :4].sum(1, keepdim=True)), 32, shuffle=True)


class Net(nn.Linear):
    def forward(self, inputs):
        time.sleep(0.008)
        return super().forward(inputs)


model = Net(16, 1, bias=False).to(device)
optimizer = torch.optim.Adam(model.parameters(), torch.tensor(0.03, device=device), capturable=device == "cuda")
schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.1, 500)


@torch.compile(**{"mode": "reduce-overhead"} if device == "cuda" else {"backend": "eager"})
def step():
    optimizer.step()


for epoch in range(5):
    for inputs, targets in loader:
        optimizer.zero_grad()
        nn.functional.mse_loss(model(inputs.to(device)), targets.to(device)).backward()
        step()
        schedule.step()
recorded = 0
if device == "cuda":
    from torch._inductor.cudagraph_trees import get_manager

    recorded = get_manager(0).new_graph_id().id
test = torch.randn(500, 16, generator=torch.Generator().manual_seed(1)).to(device)
with torch.no_grad():
    loss = nn.functional.mse_loss(model(test), test[:, :4].sum(1, keepdim=True)).item()
graphs = counters["stats"]["unique_graphs"]
print(
    "RESULT",
    "OK" if loss < 0.1 and graphs < 6 and recorded < 10 else "WRONG",
    f"held_out={loss:.4f} compiled_graphs={graphs} cuda_graphs={recorded}",
    f"rate={float(optimizer.param_groups[0]['lr']):.5f}",
)
