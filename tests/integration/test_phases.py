"""The head is trained first and the rest later: by the words of the page, and by joining again."""

from __future__ import annotations

import re
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

from support.node_process import Nodes, let_begin

pytestmark = pytest.mark.extended

PAGE = Path(__file__).parents[2] / "docs/reference/model.md"
BEGIN = """
import os, sys, time, torch
from torch import nn
import adpsgd_node

torch.set_num_threads(1)
torch.manual_seed(0)
model = nn.Sequential(nn.Linear(16, 32), nn.ReLU(), nn.Linear(32, 1))
model[0].requires_grad_(False)
first = model[0].weight.clone()
optimizer = torch.optim.SGD(model[2].parameters(), lr=0.05)
training = range(1600)

def step(node):
    while not os.path.exists(sys.argv[2]):  # until both nodes have joined with the same trained layers
        time.sleep(0.02)
    inputs = torch.randn(64, 16)
    loss = nn.functional.mse_loss(model(inputs), inputs[:, :4].sum(1, keepdim=True))
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    node.log(loss=loss.item())
"""
AGAIN = """
def phase(until):
    node = adpsgd_node.join(model, optimizer, batch_size=64, dataset_size=len(training))
    while not node.should_stop and node.progress.fraction < until:
        step(node)
    return node
phase(float(sys.argv[1])).detach()
model[0].requires_grad_(True)
optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
with phase(2):
    pass
"""
END = "assert not torch.equal(first, model[0].weight)\n"


def from_the_page() -> str:
    (block,) = (code for code in re.findall(r"^```python\n(.*?)^```$", PAGE.read_text(), re.M | re.S) if "thaw" in code)
    assert "...  # forward" in block
    sizes = "batch_size=64, dataset_size=len(training), thaw=True"  # these steps use no loader
    return block.replace("...  # forward", "step(node)  # forward").replace("thaw=True", sizes)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("script", "until"),
    [
        pytest.param(from_the_page(), ("", ""), id="thaw"),
        pytest.param(AGAIN, ("0.7", "0.2"), id="join again, one much later than the other"),
    ],
)
async def test_layers_that_are_trained_later_are_the_same_on_all_nodes(
    nodes: Nodes, script: str, until: tuple[str, str]
) -> None:
    path = nodes.folder / "train.py"
    path.write_text(BEGIN + script + END)
    options = ("--epochs=60", "--emulate-step-ms=3", "--max-restarts=0")
    gate = nodes.folder / "both-have-the-model"
    first = nodes.start("n0", *options, script=[str(path), until[0], str(gate)])
    seeds = [(await first.up()).self_member.address]
    group = [first, nodes.start("n1", *options, seeds=seeds, script=[str(path), until[1], str(gate)])]
    await let_begin(group, gate)
    for node in group:
        assert await node.ended() == 0, node.text()
    one, other = (load_file(node.model) for node in group)
    for name, value in one.items():
        assert np.abs(value - other[name]).max() < 2e-3 * np.abs(value).max(), name
