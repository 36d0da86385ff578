"""Nodes whose script resumes from a checkpoint of its own begin the run there."""

from __future__ import annotations

import json

import pytest

from support.node_process import Nodes, let_begin

SCRIPT = """
import json, os, sys, time, torch, adpsgd_node
from torch.utils.data import DataLoader
from adpsgd_node.trainer.node import loop_of

model, loader = torch.nn.Linear(1, 1), DataLoader(range(200), batch_size=4)
optimizer = torch.optim.SGD(model.parameters(), lr=0.001)
schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1.0)
first, schedule.last_epoch = 6, 300  # as a checkpoint restores them
with adpsgd_node.join(model, optimizer) as node, open("steps.jsonl", "w") as log:
    loader = node.loader(loader)
    while not os.path.exists(sys.argv[1]):
        time.sleep(0.05)
    LOOP:
        for batch in loader:
            optimizer.zero_grad()
            model(torch.ones(1)).sum().backward()
            optimizer.step()
            schedule.step()
            AFTER_STEP
            print(json.dumps(schedule.last_epoch), file=log)
"""
LOOPS = {
    "epochs": ("for epoch in range(first, 8)", ""),
    "late": ("while not node.should_stop", "loop_of(node).steps.tried == 2 and loop_of(node).driver.begin_at(1200)"),
}
"""The second is what a counter of steps does, which is known to count them only after the first ones."""


@pytest.mark.parametrize("kind", ["epochs", pytest.param("late", marks=pytest.mark.extended)])
async def test_two_nodes_train_the_rest_once_with_the_schedule_of_the_checkpoint(nodes: Nodes, kind: str) -> None:
    script, gate = nodes.folder / "train.py", nodes.folder / "go"
    script.write_text(SCRIPT.replace("LOOP", LOOPS[kind][0]).replace("AFTER_STEP", LOOPS[kind][1]))
    # The nodes learn of each other's steps with a delay, which must be short beside the run, also on a busy machine.
    options, words = ("--epochs=8", "--emulate-step-ms=80"), [str(script), str(gate)]
    a = nodes.start("a", *options, script=words)
    b = nodes.start("b", *options, script=words, seeds=[(await a.up()).self_member.address])
    await let_begin((a, b), gate)
    assert [await a.ended(), await b.ended()] == [0, 0], a.text() + b.text()
    positions = [json.loads(line) for node in (a, b) for line in (node.folder / "steps.jsonl").read_text().split()]
    assert 90 <= len(positions) <= 160, "one machine makes 100 steps"
    assert 300 <= min(positions) <= 302
    assert 385 <= max(positions) <= 430
    assert all("training is finished" in node.text() for node in (a, b))
