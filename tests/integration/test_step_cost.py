"""A node adds few calls to a usual step of an unchanged script, however many tensors the model has.

Calls of Python and C functions stand for the time, as their number in a usual step does not depend on the machine's
load. The mean does, because checkpoints and the search for moving averages come by the clock.
"""

from __future__ import annotations

import re

import pytest

from support.node_process import Nodes

MOST_CALLS = 200

SCRIPT = """
import statistics, sys, torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

torch.set_num_threads(1)
model = nn.Sequential(*(nn.Linear(4, 4) for _ in range(int(sys.argv[1]))))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.001, fused=True)
loader = DataLoader(TensorDataset(torch.randn(32 * 120, 4)), batch_size=32, shuffle=True)
schedule, calls = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, len(loader)), [0] * len(loader)

def count(frame, event, argument):
    calls[number] += event in ("call", "c_call")

for number, (inputs,) in enumerate(loader):
    if number in (40, 100):
        sys.setprofile(count if number == 40 else None)
    optimizer.zero_grad()
    model(inputs).square().mean().backward()
    optimizer.step()
    schedule.step()
print("calls", statistics.median_high(calls[40:100]))
"""


def calls_in(output: str) -> int:
    return int(re.search(r"calls (\d+)", output)[1])


@pytest.mark.parametrize("layers", ["1", "150"])
async def test_a_node_adds_few_calls_to_a_usual_step(nodes: Nodes, layers: str) -> None:
    (script := nodes.folder / "train.py").write_text(SCRIPT)
    node = nodes.start("a", "--auto", "--epochs=1", script=[str(script), layers])
    assert await node.ended() == 0, node.text()
    # It is a fork of the same process, as the calls of a step depend on whether torch's compiler has been imported.
    plain = await nodes.run_alone([str(script), layers])
    assert 0 < calls_in(node.text()) - calls_in(plain) <= MOST_CALLS
