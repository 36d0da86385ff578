"""An ordinary script for one machine that fine-tunes the transformer of `script.py` with gradient accumulation.

Each micro-batch's backward pass sleeps until the micro-batch has lasted `--step-s`, so many nodes fit on few cores.
"""

from __future__ import annotations

import argparse
import json
import time
from pathlib import Path

import torch
from torch import nn
from torch.nn import functional
from torch.utils.data import DataLoader, TensorDataset

from speed_up.script import SimulatedCompute, Transformer, parse, wait_for, warm_cosine

ACCUMULATION = 32


def main(options: argparse.Namespace) -> None:
    """Train. Write each step's model, the final held-out loss, and the times of the last step and the end."""
    torch.set_num_threads(1)
    torch.manual_seed(options.seed)
    inputs, labels, test_inputs, test_labels = torch.load(options.data)
    loader = DataLoader(TensorDataset(inputs, labels), batch_size=options.batch, shuffle=True)
    model = Transformer(options.width)
    model.load_state_dict(torch.load(options.weights))
    optimizer = torch.optim.AdamW(model.parameters(), options.rate, (0.9, 0.95), weight_decay=0.1, fused=True)
    steps = options.epochs * len(loader) // ACCUMULATION
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: warm_cosine(step / steps))

    wait_for(options.start)
    compute = SimulatedCompute(model, options.step_s)
    for _ in range(options.epochs):
        for index, (batch, wanted) in enumerate(loader):
            compute.begin_iteration()
            (functional.cross_entropy(model(batch), wanted) / ACCUMULATION).backward()
            if (index + 1) % ACCUMULATION == 0:
                nn.utils.clip_grad_norm_(model.parameters(), 1.0)
                optimizer.step()
                optimizer.zero_grad()
                scheduler.step()
                torch.save(model.state_dict(), f"step-{time.time():.3f}.pt")
    ended = time.time()

    with torch.no_grad():
        loss = functional.cross_entropy(model.eval()(test_inputs), test_labels).item()
    Path("result.json").write_text(json.dumps({"loss": loss, "last_step": compute.ended_at, "ended": ended}))


if __name__ == "__main__":
    main(parse())
