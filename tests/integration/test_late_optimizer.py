"""A real node that joins late gets the second moments of the first node's AdamW, on the CPU and on a device."""

from __future__ import annotations

import json
import signal

import pytest

from adpsgd_node.daemon.config.settings import UNFINISHED_EXIT_CODE
from support.fork_server import TESTS
from support.node_process import Nodes
from support.sim_device import device_for_tests

pytestmark = pytest.mark.timeout(600)  # the first test with the device compiles it

SCRIPT = """
import json, os, sys, time
import torch
import adpsgd_node

support, device, first_gradient = sys.argv[1:]
if device == "sim":
    sys.path.append(support)
    import sim_device
    sim_device.register()

model = torch.nn.Linear(64, 1, bias=False).to(device)
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
gradient, steps = float(first_gradient), 0
with adpsgd_node.join(model, optimizer, batch_size=8, adascale=True) as node:
    while not node.should_stop:
        optimizer.zero_grad()
        (gradient * model.weight.sum()).backward()
        optimizer.step()
        gradient, steps, state = 1.0, steps + 1, optimizer.state[model.weight]
        if int(state["step"]) != steps and not os.path.exists("taken.json"):
            taken = {"ahead": int(state["step"]) - steps, "moment": state["exp_avg_sq"].min().item()}
            json.dump(taken, open("taken.json", "w"))
        time.sleep(0.02)
"""
LATE_STEPS = 40


@pytest.mark.parametrize("on_device", [False, pytest.param(True, marks=pytest.mark.slow)], ids=["cpu", "device"])
async def test_a_late_node_remembers_the_first_nodes_early_gradients(nodes: Nodes, on_device: bool) -> None:
    (path := nodes.folder / "train.py").write_text(SCRIPT)
    script = [str(path), str(TESTS / "support"), device_for_tests() if on_device else "cpu"]
    first = nodes.start("first", "--samples=100000000", script=[*script, "1000"])
    status = await first.wait_for(lambda status: status.step > LATE_STEPS, "its steps")
    late = nodes.start("late", "--samples=100000000", script=[*script, "1"], seeds=[status.self_member.address])
    await late.says("copied the second moments")
    await late.until((late.folder / "taken.json").exists, "the moments in its optimizer")
    late.signal(signal.SIGTERM)
    assert await late.ended() == UNFINISHED_EXIT_CODE, late.text()
    taken = json.loads((late.folder / "taken.json").read_text())
    assert taken["ahead"] > LATE_STEPS / 2
    assert taken["moment"] > 1, "its own gradients alone would give less"
    assert not (first.folder / "taken.json").exists()
