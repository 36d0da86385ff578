"""Real nodes say if their scripts have different rates, or have saved their last model before the nodes agreed."""

from __future__ import annotations

import pytest

from support.node_process import Nodes

SCRIPT = """
import os, sys, time, torch
from torch.utils.data import DataLoader

model = torch.nn.Linear(4, 2)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
loader = DataLoader(torch.randn(400, 4), 8, shuffle=True)
while not os.path.exists(sys.argv[1]):
    for inputs in loader:
        optimizer.zero_grad()
        model(inputs).square().mean().backward()
        optimizer.step()
        optimizer.param_groups[0]["lr"] = float(os.environ["RATE"])
        torch.save(model.state_dict(), "last.pt")
        time.sleep(0.04)  # computing, emulated
"""


@pytest.mark.extended
async def test_both_nodes_name_both_rates_once_and_the_file_with_the_runs_model(nodes: Nodes) -> None:
    (path := nodes.folder / "train.py").write_text(SCRIPT)
    script = [str(path), str(gate := nodes.folder / "end")]
    options = ("--auto", "--no-agree-on-epochs")  # else the last file would have the agreed model of an epoch
    a = nodes.start("a", *options, script=script, environment={"RATE": "0.01"})
    seeds = [(await a.up()).self_member.address]
    b = nodes.start("b", *options, script=script, environment={"RATE": "0.0003"}, seeds=seeds)
    await a.says("0.0003 on b (here 0.01)")
    await b.says("0.01 on a (here 0.0003)")
    await a.wait_for(lambda status: "learning rates differ" in str(status.findings), "the problem in its status")
    gate.touch()
    for node in (a, b):
        assert await node.ended() == 0, node.text()
        assert node.text().count("compare: the script's learning rates differ") == 1
        assert f"{node.folder / 'last.pt'}, was written before the nodes agreed" in node.text()
        assert f"The run's model is in {node.model}" in node.text()
