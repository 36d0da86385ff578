"""A node that assigns samples by demand, in a run with one of a release."""

from __future__ import annotations

from collections import Counter
from pathlib import Path

import pytest

from support.node_process import Nodes
from support.released import released_program

pytestmark = pytest.mark.extended

DIVIDES_EVENLY = "317493d"
"""The last commit whose nodes know nothing of assignment."""
SIZE = 2_000
SCRIPT = f"""
import adpsgd_node, torch
from torch.utils.data import DataLoader
torch.manual_seed(0)
model, data, seen = torch.nn.Linear(4, 1), torch.rand({SIZE}, 4), []
optimizer = torch.optim.SGD(model.parameters(), lr=0.001)
with adpsgd_node.join(model, optimizer, batch_size=8, dataset_size=len(data)) as node:
    loader = DataLoader(range(len(data)), batch_size=8, sampler=node.sampler(data))
    while not node.should_stop:
        passed = 0
        for batch in loader:
            model(data[batch]).square().mean().backward()
            optimizer.step()
            passed += len(batch)
        print("one pass had", passed, "samples", flush=True)
"""


@pytest.mark.slow
@pytest.mark.timeout(240)  # it loads torch twice
async def test_it_divides_evenly_too_and_says_so_once(nodes: Nodes, tmp_path: Path) -> None:
    program = released_program(DIVIDES_EVENLY)
    script = tmp_path / "train.py"
    script.write_text(SCRIPT)
    new = nodes.start("new", "--samples=100000000", "--emulate-step-ms=2", script=[str(script)])
    seed = (await new.up()).self_member.address
    await new.says(f"one pass had {SIZE} samples")
    old = nodes.start(
        "old",
        "--samples=100000000",
        "--emulate-step-ms=2",
        script=[str(script)],
        seeds=[seed],
        environment={"PYTHONPATH": str(program)},
    )
    await old.training()
    await new.says("old runs an earlier version of adpsgd-node")
    for node in (new, old):
        await node.says(f"one pass had {SIZE // 2} samples")
        steps = (await node.status()).step
        await node.wait_for(lambda status, steps=steps: status.step > steps + 50, "further steps")
        assert "Traceback" not in node.text()
    told = [line for line in new.text().splitlines() if "earlier version" in line]
    assert len(told) == 1
    assert "each node gets an equal part of the data" in told[0]


ASSIGNS = "0eda1526"
"""A release that assigns samples, but gives whole epochs to one node."""
NOTES = """
import adpsgd_node, os, sys, time, torch
from torch.utils.data import DataLoader
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.001)
with adpsgd_node.join(model, optimizer, batch_size=8, dataset_size=2000) as node, open("seen", "w") as seen:
    loader = LOADER
    while not os.path.exists(sys.argv[1]):
        time.sleep(0.1)
    while not node.should_stop:
        for batch in loader:
            optimizer.zero_grad()
            model(torch.ones(1)).sum().backward()
            before = node.step
            optimizer.step()
            print(*batch.tolist()[: 8 * (node.step - before)], file=seen)
"""


@pytest.mark.slow
@pytest.mark.timeout(240)
@pytest.mark.parametrize("first", ["old", pytest.param("new", marks=pytest.mark.campaign)])
async def test_a_loader_shares_the_epochs_with_the_sampler_of_a_release(nodes: Nodes, tmp_path: Path, first) -> None:
    program = released_program(ASSIGNS)
    loaders = {
        "old": "DataLoader(range(2000), batch_size=8, sampler=node.sampler(range(2000)))",
        "new": "node.loader(DataLoader(range(2000), batch_size=8, shuffle=True))",
    }
    seeds = []
    for name in sorted(loaders, key=lambda name: name != first):
        (script := tmp_path / f"{name}.py").write_text(NOTES.replace("LOADER", loaders[name]))
        options = {"script": [str(script), str(tmp_path / "go")], "seeds": seeds}
        environment = {"PYTHONPATH": str(program)} if name == "old" else None
        node = nodes.start(name, "--epochs=3", "--emulate-step-ms=15", environment=environment, **options)
        seeds = [(await node.up()).self_member.address]
        await node.says("training starts")
    (tmp_path / "go").touch()
    seen = Counter()
    for node in nodes.started.values():
        assert await node.ended() == 0, node.text()
        seen.update(own := (node.folder / "seen").read_text().split())
        assert len(own) > 1000
    assert sum(max(0, 3 - seen[str(sample)]) for sample in range(2000)) <= 0.005 * 6000
