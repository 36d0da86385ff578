"""Train a language model on the bytes of Python's source, in a plain loop with four micro-batches to a step.

The script is written for one machine. Under DDP, the ranks divide the micro-batches.
"""

import argparse
import contextlib
import json
import math
import os
import sysconfig
import time
from pathlib import Path

import torch
from torch import Tensor, nn


def read(files: list[Path]) -> Tensor:
    return torch.frombuffer(bytearray().join(map(Path.read_bytes, files)), dtype=torch.uint8).clamp(max=127).long()


class Net(nn.Module):
    def __init__(self, width: int = 128) -> None:
        super().__init__()
        self.embed, self.place, self.out = nn.Embedding(128, width), nn.Embedding(32, width), nn.Linear(width, 128)
        layer = nn.TransformerEncoderLayer(width, 4, 4 * width, 0.0, batch_first=True, norm_first=True)
        self.body = nn.TransformerEncoder(layer, 2, nn.LayerNorm(width), enable_nested_tensor=False)

    def forward(self, rows: Tensor) -> Tensor:
        mask = nn.Transformer.generate_square_subsequent_mask(32)
        x = self.body(self.embed(rows[:, :-1]) + self.place.weight, mask, is_causal=True)
        return nn.functional.cross_entropy(self.out(x).flatten(0, 1), rows[:, 1:].flatten())


parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--steps", type=int, default=600)
parser.add_argument("--seed", type=int, default=0)
args = parser.parse_args()
ranks = int(os.environ.get("WORLD_SIZE", "1"))
torch.manual_seed(args.seed)
files = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
text, held_out = read([file for file in files if file not in files[::10]]), read(files[::10])
model = net = Net()
if ranks > 1:
    torch.distributed.init_process_group("gloo")
    model = nn.parallel.DistributedDataParallel(net)
    torch.manual_seed(1000 * args.seed + int(os.environ["RANK"]))
accumulate = 4 // ranks
optimizer = torch.optim.AdamW(model.parameters(), betas=(0.9, 0.95), weight_decay=0.1, fused=True)

times = []
for step in range(args.steps):
    done = step / args.steps
    optimizer.param_groups[0]["lr"] = 6e-3 * min(0.01 + done / 0.05, 0.55 + 0.45 * math.cos(math.pi * done))
    for micro in range(accumulate):
        with model.no_sync() if ranks > 1 and micro < accumulate - 1 else contextlib.nullcontext():
            rows = text[torch.randint(len(text) - 33, (16, 1)) + torch.arange(33)]
            (model(rows) / accumulate).backward()
            times.append(time.time())
    nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    optimizer.step()
    optimizer.zero_grad()
result = {"samples": 16 * len(times), "began": times[0], "ended": time.time()}
with torch.no_grad():
    loss = net(held_out[torch.linspace(0, len(held_out) - 34, 2048).long()[:, None] + torch.arange(33)])
Path("result.json").write_text(json.dumps(result | {"loss": loss.item()}))
