"""A node adds few calls to a step of an unchanged script, however many tensors the model has.

Calls of Python and C functions stand for the time, as their number does not depend on the machine's load.
"""

from __future__ import annotations

import re
import subprocess
import sys

import pytest

from support.node_process import Nodes

MOST_CALLS = 200

SCRIPT = """
import sys, torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

torch.set_num_threads(1)
model = nn.Sequential(*(nn.Linear(4, 4) for _ in range(int(sys.argv[1]))))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.001, fused=True)
loader = DataLoader(TensorDataset(torch.randn(32 * 400, 4)), batch_size=32, shuffle=True)
schedule, calls = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, len(loader)), 0

def count(frame, event, argument):
    global calls
    calls += event in ("call", "c_call")

for number, (inputs,) in enumerate(loader):
    if number in (260, 388):
        sys.setprofile(count if number == 260 else None)
    optimizer.zero_grad()
    model(inputs).square().mean().backward()
    optimizer.step()
    schedule.step()
print("calls", calls // 128)
"""


def calls_in(output: str) -> int:
    return int(re.search(r"calls (\d+)", output)[1])


@pytest.mark.parametrize("layers", ["1", "40"])
async def test_a_node_adds_few_calls_to_a_step(nodes: Nodes, layers: str) -> None:
    (script := nodes.folder / "train.py").write_text(SCRIPT)
    node = nodes.start("a", "--auto", "--epochs=1", script=[str(script), layers])
    plain = subprocess.run([sys.executable, script, layers], capture_output=True, text=True, check=True)
    assert await node.ended() == 0, node.text()
    assert 0 < calls_in(node.text()) - calls_in(plain.stdout) <= MOST_CALLS
