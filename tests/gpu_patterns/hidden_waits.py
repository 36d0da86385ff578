"""Counts the calls that make the host wait for the GPU, in a loop that has none of its own.

With `LARGE=1`, the batches have more than 1 MiB.
"""

import collections
import os
import time
import warnings

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

device = "cuda" if torch.cuda.is_available() else "cpu"
width = 10_000 if os.environ.get("LARGE") else 64
torch.manual_seed(0)
points = torch.randn(3200, width)
data = TensorDataset(points, points[:, :4].argmax(1))
loader = DataLoader(data, 32, shuffle=True, num_workers=1, pin_memory=device == "cuda", persistent_workers=True)


class Net(nn.Sequential):
    def forward(self, inputs):
        time.sleep(0.008)
        return super().forward(inputs)


model = Net(nn.Linear(width, 64), nn.BatchNorm1d(64), nn.GELU(), nn.Dropout(0.1), nn.Linear(64, 4)).to(device)
optimizer = torch.optim.AdamW(model.parameters(), 0.003, fused=True)
waits, total = collections.Counter(), torch.zeros((), device=device)


def count(message, category, file, line, *_):
    if "called a synchronizing" in str(message):
        waits["/".join(file.split("/")[-2:]) + f":{line}"] += 1


for epoch in range(6):
    if epoch == 1 and device == "cuda":
        warnings.simplefilter("always")
        warnings.showwarning = count
        torch.cuda.set_sync_debug_mode("warn")
    for inputs, labels in loader:
        inputs, labels = inputs.to(device, non_blocking=True), labels.to(device, non_blocking=True)
        with torch.autocast(device, torch.bfloat16, enabled=device == "cuda"):
            loss = nn.functional.cross_entropy(model(inputs), labels)
        loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
        total += loss.detach()
found = dict(waits.most_common(12))
print(
    "RESULT",
    "WAITS" if found else "OK",
    f"waits={sum(found.values())} in 500 iterations {found} mean_loss={total.item() / 600:.3f}",
)
