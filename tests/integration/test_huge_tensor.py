"""Offsets above 2 GiB within one tensor stay right in a late node's copy, exchanges, agreements and all files."""

from __future__ import annotations

import shutil

import pytest
import torch
from safetensors import safe_open

from adpsgd_node.checkpoint.manifest import TRAINER_FILE

ROWS, WIDTH = (1 << 19) + 1024, 1024

SCRIPT = f"""
import os, sys, time, torch, adpsgd_node
folder, own = sys.argv[1], int(sys.argv[2])
table = torch.nn.Embedding.from_pretrained(torch.zeros({ROWS}, {WIDTH}), freeze=False, sparse=True)
table.weight.data[-1] = 7 + own  # no step changes this row
optimizer = torch.optim.SGD(table.parameters(), lr=0.1)
if own:  # memory that was never written takes no room
    optimizer.state[table.weight]["mark"] = torch.empty({ROWS}, {WIDTH})
    optimizer.state[table.weight]["mark"][-1] = 5
with adpsgd_node.join(table, optimizer, batch_size=1) as node:
    while not (node.step and os.path.exists(f"{{folder}}/end")):
        optimizer.zero_grad()
        (table(torch.tensor([{ROWS} - 2 - own])) - 1).square().sum().backward()
        optimizer.step()
        time.sleep(0.2)  # a step of a real model
"""


@pytest.mark.slow
@pytest.mark.many_nodes
@pytest.mark.timeout(900)
async def test_two_nodes_train_the_last_rows_of_a_tensor_of_more_than_2_gib(nodes):
    (path := nodes.folder / "script.py").write_text(SCRIPT)
    options = ("--checkpoint-interval=0", "--agree-on-epochs")
    first = nodes.start("n0", *options, script=[str(path), str(nodes.folder), "0"])
    address = (await first.training()).self_member.address
    second = nodes.start("n1", *options, seeds=[address], script=[str(path), str(nodes.folder), "1"])
    await second.wait_for(lambda status: status.step > 3, "steps")
    (nodes.folder / "end").touch()
    try:
        ends = []
        for node in (first, second):
            await node.until(lambda node=node: node.process.poll() is not None, "its end", limit_s=400.0)
            assert await node.ended() == 0, node.text()
            checkpoint = max(node.model.parent.glob("checkpoints/[0-9]*"))
            for model in (node.model, checkpoint / "model.safetensors"):
                with safe_open(model, "pt") as stored:
                    ends.append(stored.get_slice("weight")[-4:])
        torch.testing.assert_close(ends, ends[:1] * 4)
        assert ends[0][0].count_nonzero() == 0
        assert ends[0][1:3].min() > 0.1, "both nodes have trained their rows"
        assert (ends[0][3] == 7).all(), "the second node has copied the first one's model"
        (optimizer,) = torch.load(checkpoint / TRAINER_FILE, mmap=True)["optimizers"]
        assert (optimizer["state"]["state"][0]["mark"][-1] == 5).all()
    finally:
        for node in (first, second):
            shutil.rmtree(node.model.parent, ignore_errors=True)  # pytest keeps its folders, and these have 11 GB
