"""Accumulates under `torch.compile(mode="reduce-overhead")`, in gradient tensors that it has allocated beforehand.

These tensors must stay in place, and each computed step's gradient must equal one that is computed by hand.
"""

import time

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

device = "cuda" if torch.cuda.is_available() else "cpu"
torch.manual_seed(0)
points = torch.randn(3200, 16)
loader = DataLoader(TensorDataset(points, points[:, :4].sum(1, keepdim=True)), 32, shuffle=True)
model = nn.Linear(16, 1, bias=False).to(device)
fast = torch.compile(model, mode="reduce-overhead") if device == "cuda" else model
computed = [0]


class Timed(nn.Module):
    def __init__(self):
        super().__init__()
        self.inner = fast

    def forward(self, inputs):
        time.sleep(0.008)
        computed[0] += 1
        return self.inner(inputs)


net = Timed()
optimizer = torch.optim.SGD(model.parameters(), 0.02)
buffer = model.weight.grad = torch.zeros_like(model.weight)
moved = wrong = checked = 0
for epoch in range(5):
    for number, (inputs, targets) in enumerate(loader):
        inputs, targets = inputs.to(device), targets.to(device)
        if number % 2 == 0:
            expected, before = 0, computed[0]
        torch.compiler.cudagraph_mark_step_begin()
        (nn.functional.mse_loss(net(inputs), targets) / 2).backward()
        expected = expected + (inputs @ model.weight.data.T - targets).T @ inputs / 32
        if number % 2 == 1:
            if computed[0] == before + 2 and expected.norm() > 1e-3:  # both micro-batches were computed
                checked += 1
                wrong += bool((model.weight.grad - expected).norm() > 0.02 * expected.norm())
                moved += model.weight.grad is not buffer
            optimizer.step()
            optimizer.zero_grad(set_to_none=False)
print("RESULT", "WRONG" if moved or wrong else "OK", f"checked={checked} moved_buffers={moved} wrong_gradients={wrong}")
