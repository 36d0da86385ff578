"""Trains in float16 with a scaler that overflows often, reentrant checkpointing, and a prefetcher on a side stream.

It also has fused AdamW, OneCycleLR, and two micro-batches in a step.
"""

import contextlib
import time

import torch
from torch import nn
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, TensorDataset

device = "cuda" if torch.cuda.is_available() else "cpu"
torch.manual_seed(0)
points = torch.randn(3200, 16)
data = TensorDataset(points, points[:, :4].sum(1, keepdim=True))
loader = DataLoader(data, 32, shuffle=True, num_workers=1, pin_memory=device == "cuda")
side = torch.cuda.Stream() if device == "cuda" else None
computed = [0]


def prefetched(loader):
    ready = None
    for batch in loader:
        with torch.cuda.stream(side) if side else contextlib.nullcontext():
            coming = [part.to(device, non_blocking=True) for part in batch]
        if ready is not None:
            yield ready
        if side:
            torch.cuda.current_stream().wait_stream(side)
            [part.record_stream(torch.cuda.current_stream()) for part in coming]
        ready = coming
    yield ready


class Net(nn.Sequential):
    def forward(self, inputs):
        time.sleep(0.008)
        computed[0] += 1
        return self[2](checkpoint(self[1], self[0](inputs), use_reentrant=True))


model = Net(nn.Linear(16, 64), nn.Sequential(nn.GELU(), nn.Linear(64, 64)), nn.Linear(64, 1)).to(device)
optimizer = torch.optim.AdamW(model.parameters(), fused=True)
schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.01, total_steps=300)
scaler = torch.amp.GradScaler(device, init_scale=2.0**20, growth_interval=8)
for epoch in range(6):
    for number, (inputs, targets) in enumerate(prefetched(loader)):
        with torch.autocast(device, torch.float16):
            loss = nn.functional.mse_loss(model(inputs).float(), targets) / 2
        scaler.scale(loss).backward()
        if number % 2:
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
            schedule.step()
test = torch.randn(500, 16, generator=torch.Generator().manual_seed(1)).to(device)
with torch.no_grad():
    loss = nn.functional.mse_loss(model[2](model[1](model[0](test))), test[:, :4].sum(1, keepdim=True)).item()
print(
    "RESULT",
    "OK" if loss < 0.1 and schedule.last_epoch == 300 else "WRONG",
    f"held_out={loss:.4f} schedule={schedule.last_epoch} computed={computed[0]} scale={scaler.get_scale():g}",
)
