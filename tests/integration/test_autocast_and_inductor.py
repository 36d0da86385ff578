"""Unchanged scripts with `torch.autocast` or Inductor, which nearly all scripts for GPUs use, train on two nodes."""

from __future__ import annotations

import shutil

import pytest
import torch
from safetensors.torch import load_file

from support.node_process import Nodes

SCRIPT = """
import contextlib, os, sys, time, torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset
torch.set_num_threads(1)
habit, gate = sys.argv[1:]
points = torch.randn(6400, 9, generator=torch.Generator().manual_seed(0))
data = TensorDataset(points, points.mean(1, keepdim=True) * 3)
model = nn.Sequential(nn.Linear(9, 17), nn.GELU(), nn.Linear(17, 1))  # odd sizes, so that tensors are not aligned
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, T_max=10)
forward = torch.compile(model) if habit == "inductor" else model
def autocast(*habits):
    return torch.autocast("cpu", dtype=torch.bfloat16) if habit in habits else contextlib.nullcontext()
losses = []
for epoch in range(10):
    for inputs, targets in DataLoader(data, batch_size=32, shuffle=True, drop_last=True):
        with autocast("autocast around the step"):
            with autocast("autocast"):
                outputs = forward(inputs)
                loss = nn.functional.mse_loss(outputs, targets)
            assert outputs.dtype is (torch.float32 if habit == "inductor" else torch.bfloat16)
            if habit == "inductor":  # compiled code must see the parameters that exchanges have changed
                torch.testing.assert_close(outputs, model(inputs), rtol=1e-4, atol=1e-4)
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
        losses.append(loss.item())
        while len(losses) > int(os.environ["HELD_AT"]) and not os.path.exists(gate):
            time.sleep(0.05)  # the run must not end before both nodes have exchanged
        if not os.path.exists(gate):
            time.sleep(0.1)  # leaves the daemon the time for an exchange
    schedule.step()
if habit == "inductor":
    from torch._inductor import metrics
    assert metrics.generated_kernel_count > 0
torch.save(model.state_dict(), "model.pt")
with torch.no_grad():
    assert nn.functional.mse_loss(model(points), data.tensors[1]) < 0.01  # it begins at 1
"""
LIMIT_S = 600.0
NEEDS_COMPILER = pytest.mark.skipif(not shutil.which("g++"), reason="Inductor needs a C++ compiler")


@pytest.mark.slow
@pytest.mark.timeout(1800)
@pytest.mark.parametrize(
    "habit",
    ["autocast", "autocast around the step", pytest.param("inductor", marks=NEEDS_COMPILER)],
)
async def test_two_nodes_learn_the_same_float32_model(nodes: Nodes, habit: str) -> None:
    script, gate = nodes.folder / "train.py", nodes.folder / "both-have-exchanged"
    script.write_text(SCRIPT)
    options = ("--auto", "--epochs=10", "--max-restarts=0", "--tolerance=1e-5")
    common = {"script": [str(script), habit, str(gate)], "fresh": habit == "inductor"}
    both, seeds = [], []
    for name in "ab":
        # The later script makes the other one's iterations, too, so it is held later.
        own = {"TORCHINDUCTOR_CACHE_DIR": str(nodes.folder / f"inductor-{name}"), "HELD_AT": "80" if seeds else "40"}
        both.append(nodes.start(name, *options, seeds=seeds, environment=own, **common))
        seeds = [(await both[0].up()).self_member.address]
    for node in both:
        await node.until(
            lambda node=node: "--auto: the run trains" in node.text() or node.process.poll() is not None,
            "its first backward pass, which Inductor takes long to compile",
            LIMIT_S,
        )
    for node in both:
        await node.wait_for(
            lambda s: s.step > 5 and s.exchanges_initiated + s.exchanges_responded > 0, "steps and an exchange"
        )
    gate.touch()
    for node in both:
        assert await node.ended() == 0, node.text()
        assert "training is finished" in node.text()
        saved = torch.load(node.folder / "model.pt")
        assert {tensor.dtype for tensor in saved.values()} == {torch.float32}
        torch.testing.assert_close(saved, load_file(node.model), rtol=0, atol=0)
    torch.testing.assert_close(load_file(both[0].model), load_file(both[1].model), rtol=0, atol=1e-3)
