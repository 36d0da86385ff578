"""A script goes on after its loop while its node writes the last checkpoint, and no end of the script costs a file."""

from __future__ import annotations

import signal

import pytest
import torch
from safetensors.torch import load_file

from adpsgd_node.checkpoint.manifest import TRAINER_FILE

SCRIPT = """
import os, sys, torch, adpsgd_node
folder, end = sys.argv[1:]
torch.manual_seed(0)
model = torch.nn.Linear(3, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)

def train():
    optimizer.zero_grad()
    model(torch.ones(4, 3)).square().mean().backward()
    optimizer.step()

with adpsgd_node.join(model, optimizer, batch_size=4) as node:
    for _ in node.steps(20):
        train()
is_first = not os.path.exists(f"{folder}/first.pt")
result = {"weight": model.weight, "momentum": optimizer.state[model.weight].get("momentum_buffer")}
torch.save(result, f"{folder}/{'first' if is_first else 'again'}.pt")
train()
open(f"{folder}/after-loop", "w").close()
if end == "exit" or (end == "crash" and is_first):
    os._exit(end == "crash")
"""

HELD_BACK = """
import asyncio, os
from adpsgd_cli.__main__ import main
from adpsgd_node.daemon.checkpoint.checkpointing import Checkpointing
keep_finished = Checkpointing.keep_finished

async def later(self, **options):
    while not os.path.exists(os.environ["GATE"]):
        await asyncio.sleep(0.05)
    await keep_finished(self, **options)

Checkpointing.keep_finished = later
main()
"""
"""A node whose last checkpoint takes until the file `GATE` exists."""


async def start_until_after_loop(nodes, end, *options):
    path = nodes.folder / "script.py"
    path.write_text(SCRIPT)
    node = nodes.start(
        "n0",
        f"--output={nodes.folder / 'out'}",
        *options,
        script=[str(path), str(nodes.folder), end],
        environment={"GATE": str(nodes.folder / "gate")},
        program=("-c", HELD_BACK),
    )
    await node.until((nodes.folder / "after-loop").exists, "the code after the loop")
    return node


def assert_files_are_those_of_the_loops_end(folder):
    result = torch.load(folder / "first.pt")
    assert torch.equal(load_file(folder / "out/model.safetensors")["weight"], result["weight"])
    checkpoint = min((folder / "out/checkpoints").glob("[0-9]*"))
    assert torch.equal(load_file(checkpoint / "model.safetensors")["weight"], result["weight"])
    (optimizer,) = torch.load(checkpoint / TRAINER_FILE)["optimizers"]
    assert torch.equal(optimizer["state"]["state"][0]["momentum_buffer"], result["momentum"])


@pytest.mark.parametrize("end", ["return", "exit", "crash", "stop"])
async def test_the_script_goes_on_before_the_last_checkpoint_which_has_the_state_of_its_last_step(nodes, end):
    node = await start_until_after_loop(nodes, end)
    assert not list((nodes.folder / "out/checkpoints").glob("[0-9]*"))
    await node.says("script started" if end == "crash" else "script exited with status 0")
    if end == "stop":
        node.signal(signal.SIGTERM)
    (nodes.folder / "gate").touch()
    assert await node.ended() == 0, node.text()
    assert_files_are_those_of_the_loops_end(nodes.folder)
    if end == "crash":
        assert torch.equal(*(torch.load(nodes.folder / name)["weight"] for name in ("first.pt", "again.pt")))


async def test_a_node_that_is_killed_before_its_last_checkpoint_keeps_the_runs_model(nodes):
    node = await start_until_after_loop(nodes, "return")
    await node.says("script exited with status 0")
    node.signal(signal.SIGKILL)
    await node.ended()
    (nodes.folder / "gate").touch()
    again = await start_until_after_loop(nodes, "return", "--allow-finished")
    assert await again.ended() == 0, again.text()
    weight = torch.load(nodes.folder / "first.pt")["weight"]
    assert torch.equal(load_file(nodes.folder / "out/model.safetensors")["weight"], weight)
