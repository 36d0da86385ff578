"""Train as a usual script for one GPU does, with fp16, a gradient scaler and a scheduler, and crash once.

It knows nothing of adpsgd-node. Its arguments are the device, and a file that gets one JSON line for each batch.
"""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

BATCHES, BATCH_SIZE, CRASH_AT = 1000, 16, 400


def main(device: str, record: Path) -> None:
    restarted = record.exists()
    torch.manual_seed(0)
    points = torch.randn(BATCHES * BATCH_SIZE, 32)
    data = TensorDataset(points, points.mean(1, keepdim=True) * 4)
    loader = DataLoader(data, BATCH_SIZE, shuffle=True, num_workers=1, pin_memory=device == "cuda")
    model = nn.Sequential(nn.Linear(32, 64), nn.GELU(), nn.Linear(64, 1)).to(device)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.005, fused=True)
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: max(0.0, 1 - step / BATCHES))
    scaler = torch.amp.GradScaler(device, init_scale=2.0**28)  # so high that the first steps of each start overflow
    with record.open("a", buffering=1) as lines:
        for number, (inputs, targets) in enumerate(loader, 1):
            with torch.autocast(device, dtype=torch.float16):
                outputs = model(inputs.to(device, non_blocking=True))
                loss = nn.functional.mse_loss(outputs, targets.to(device, non_blocking=True))
            optimizer.zero_grad()
            scale = scaler.get_scale()
            scaler.scale(loss).backward()
            scaler.step(optimizer)
            scaler.update()
            scheduler.step()
            batch = {"restarted": restarted, "skipped": scaler.get_scale() < scale, "loss": loss.item()}
            print(json.dumps(batch | {"schedule": scheduler.last_epoch / BATCHES}), file=lines)
            if number == CRASH_AT and not restarted:
                os._exit(1)


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]))
