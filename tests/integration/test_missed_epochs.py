"""Without kept models, a late script with a best model is warned of its missed epochs, and told who has had them."""

from __future__ import annotations

import pytest

from support.node_process import Nodes

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]

SCRIPT = """
import copy, math, os, sys, time, torch
from torch.utils.data import DataLoader
torch.set_num_threads(1)
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
loader, best = DataLoader(torch.ones(160, 1), 4, shuffle=True), math.inf
# Real steps are slow until the test opens the gate. Dry ones stay fast, or the late script might never catch up.
model.bias.register_hook(lambda _: time.sleep(0.02 if epoch < 4 or os.path.exists(sys.argv[1]) else 1))
for epoch in range(9):
    for batch in loader:
        model(batch).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    print("has ended epoch", epoch, flush=True)
    loss = abs(epoch - 1) + model(torch.ones(1)).item() * 1e-6
    {keeps}
{ends}
"""
KEEPS = {
    "file": ("if loss < best:\n        best = loss\n        torch.save(model.state_dict(), 'best.pt')", ""),
    "memory": (
        "if loss < best:\n        best, kept = loss, copy.deepcopy(model.state_dict())",
        "model.load_state_dict(kept)",
    ),
    "only the last": ("torch.save(model.state_dict(), 'last.pt')", ""),
}


@pytest.mark.parametrize("keeps", KEEPS)
async def test_only_a_late_script_with_a_best_model_is_warned(nodes: Nodes, keeps: str) -> None:
    (path := nodes.folder / "train.py").write_text(SCRIPT.format(keeps=KEEPS[keeps][0], ends=KEEPS[keeps][1]))
    gate = nodes.folder / "both-train"
    script, options = [str(path), str(gate)], ["--auto", "--max-restarts=0", "--no-agree-on-epochs"]
    first = nodes.start("first", *options, script=script)
    await first.says("has ended epoch 3")
    late = nodes.start("late", *options, script=script, seeds=[(await first.up()).self_member.address])
    await late.training()
    gate.touch()
    for node in (first, late):
        assert await node.ended() == 0, node.text()
    assert "may not be the run's best" not in first.text()
    warnings = [line for line in late.script_warnings() if "may not be the run's best" in line]
    expected = [] if keeps == "only the last" else [True]
    assert ["has missed epochs 0 to " in line and "first has had" in line for line in warnings] == expected, late.text()
