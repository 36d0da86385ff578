"""Real nodes give a script its best model and its history back: on all ranks, and when its run is finished."""

from __future__ import annotations

import pytest
import torch

from support.node_process import Nodes

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

SCRIPT = """
import os, sys, torch
from torch.utils.data import DataLoader
os.chdir(sys.argv[1])
is_first, leads = not os.path.exists("again"), os.environ.get("RANK", "0") == "0"
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
loader = DataLoader(range(80), 4)
# JOIN
best, history = 99, []
for epoch in range(5):
    for index, batch in enumerate(loader):
        optimizer.zero_grad()
        model(torch.ones(1)).sum().backward()
        optimizer.step()
        if is_first and sys.argv[2] == "in the loop" and (epoch, index) == (4, 3):
            sys.exit(0)
    history.append(loss := abs(epoch - 1) if is_first else 3)
    if loss < best:
        best = loss
        if leads:
            torch.save(loss, "best.pt")
    if leads:
        with open("log", "a") as log:
            print(loss, file=log)
# FINISH
if leads:
    torch.save(is_first, "final.pt")
assert not is_first
sys.stdout.write(f"result: {best} {torch.load('best.pt')} {history}\\n")
"""
JOIN = "import adpsgd_node\nnode = adpsgd_node.join(model, optimizer)\nnode.loader(loader)"


@pytest.mark.parametrize(
    ("stop", "joins", "ranks"), [("after the loop", False, 1), ("after the loop", True, 1), ("in the loop", False, 2)]
)
async def test_the_second_start_has_the_best_and_the_history(nodes: Nodes, stop: str, joins: bool, ranks: int) -> None:
    folder = nodes.folder
    source = SCRIPT.replace("# JOIN", JOIN).replace("# FINISH", "node.finish()") if joins else SCRIPT
    (folder / "train.py").write_text(source)
    options = [f"--output={folder / 'out'}", "--epochs=5", "--max-restarts=0"]
    options += ["--auto"] * (not joins) + [f"--ranks={ranks}"] * (ranks > 1)
    words = [str(folder / "train.py"), str(folder), stop]
    await nodes.start("a", *options, script=words).ended()
    (folder / "again").touch()
    node = nodes.start("a", *options, script=words)
    assert await node.ended() == 0, node.text()
    assert node.text().count("result: 0 0 [1, 0, 1, 2, 3]") == ranks, node.text()
    assert (folder / "log").read_text().split() == list("10123")
    assert torch.load(folder / "final.pt") is False
