"""Signals, exits, restarts and torch.compile in processes that are started as users start them.

Other tests fork their nodes and scripts, which skips the start and the end of the interpreter, and give them a stand-in
for torch's compiler.
"""

from __future__ import annotations

import os
import re
import signal

import pytest

from adpsgd_node.checkpoint.models.stored_model import read_tensors
from adpsgd_node.daemon.config.settings import UNFINISHED_EXIT_CODE
from support.node_process import NodeProcess, Nodes, trainer

SCRIPT = """
import atexit, os, sys, time, torch, adpsgd_node
OWN = sys.argv[1:2] == ["up"]  # started without a daemon, with the options for one
options = {key[2:].replace("-", "_"): value for key, _, value in (each.partition("=") for each in sys.argv[2:])}
atexit.register(print, "the interpreter ends", flush=True)
torch.manual_seed(1)
model = torch.nn.Linear(8, 1)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)
assert type(torch._dynamo) is type(sys), "a stand-in"
forward, step = model, lambda: optimizer.step()
with adpsgd_node.join(model, optimizer, batch_size=4, **(options if OWN else {})) as node:
    PRELUDE
    adam = max((int(entry["step"]) for entry in optimizer.state_dict()["state"].values()), default=0)
    print(f"process {os.getpid()} begins at step {node.step}, adam at {adam}.", flush=True)
    while not node.should_stop:
        inputs = torch.randn(4, 8)
        optimizer.zero_grad()
        (forward(inputs) - inputs.sum(1, keepdim=True)).square().mean().backward()
        step()
        print(f"process {os.getpid()} made step {node.step}.", flush=True)
        time.sleep(0.01)  # computing, emulated
"""
COMPILED = 'forward, step = torch.compile(model, backend="aot_eager"), torch.compile(step, backend="eager")'
"""These backends trace as the default one does, and need no C++ compiler."""
LONG = "--samples=1000000000"

pytestmark = [pytest.mark.extended, pytest.mark.timeout(300)]


def start(nodes: Nodes, *options: str, prelude: str = "", own_daemon: bool = False) -> NodeProcess:
    """Start a node that finds its folder again: `adpsgd-node up train.py`, or with `own_daemon` `python train.py`."""
    path = nodes.folder / "train.py"
    path.write_text(SCRIPT.replace("PRELUDE", prelude))
    given = [f"--output={nodes.folder / 'output'}", *options]
    if own_daemon:
        return nodes.start("a", *given, script=[], program=[str(path)], fresh=True)
    return nodes.start("a", *given, script=[str(path)], fresh=True)


async def trains(node: NodeProcess, number: int = 1) -> tuple[int, int, int]:
    """Wait until the script's process with this number has made steps; return its id, first step and Adam's steps."""

    def begun() -> list[tuple[str, str, str]]:
        return re.findall(r"process (\d+) begins at step (\d+), adam at (\d+)\.", node.text())

    await node.until(lambda: len(begun()) >= number, f"start {number} of the script")
    pid, step, adam = map(int, begun()[number - 1])
    await node.says(f"process {pid} made step {step + 20}.")
    return pid, step, adam


@pytest.mark.slow
async def test_sigint_makes_a_node_leave_with_a_checkpoint(nodes: Nodes) -> None:
    node = nodes.start("a", LONG, fresh=True)
    await node.training()
    node.signal(signal.SIGINT)
    assert await node.ended() == 130, node.text()
    assert "wrote a checkpoint" in node.text()
    assert "Traceback" not in node.text()
    assert not node.socket.exists()


@pytest.mark.slow
async def test_a_script_that_raises_goes_on_from_the_model_buffer_and_at_last_fails_its_node(nodes: Nodes) -> None:
    node = nodes.start("a", LONG, "--max-restarts=1", script=trainer("--raise-at=3"), fresh=True)

    assert await node.ended() == 1, node.text()
    assert node.text().count("RuntimeError: told to raise at step 3") == 2
    assert [entry["resumed"] for entry in node.events("joined")] == [False, True]
    assert not node.model.exists()


@pytest.mark.slow
async def test_a_killed_script_starts_again_and_ends_in_order_at_sigterm(nodes: Nodes) -> None:
    node = start(nodes, LONG)
    pid, _, _ = await trains(node)
    await node.wait_for(lambda s: s.step > 0, "its steps")
    os.kill(pid, signal.SIGKILL)
    _, step, _ = await trains(node, 2)
    assert step > 0
    node.signal(signal.SIGTERM)
    assert await node.ended() == UNFINISHED_EXIT_CODE, node.text()
    assert node.text().count("the interpreter ends") == 1
    assert "Traceback" not in node.text()


@pytest.mark.slow
async def test_a_script_with_its_own_daemon_goes_on_after_sigterm_with_its_optimizer(nodes: Nodes) -> None:
    node = start(nodes, LONG, own_daemon=True)
    await trains(node)
    node.signal(signal.SIGTERM)
    assert await node.ended() == 128 + signal.SIGTERM, node.text()
    assert "the interpreter ends" in node.text()
    assert "Traceback" not in node.text()
    _, _, adam = await trains(start(nodes, LONG, own_daemon=True))
    assert adam >= 20


@pytest.mark.slow
async def test_a_compiled_model_and_step_train_to_the_end_of_the_run(nodes: Nodes) -> None:
    node = start(nodes, "--samples=1200", prelude=COMPILED)
    await node.until(lambda: node.process.poll() is not None, "its end", 240.0)
    assert node.process.returncode == 0, node.text()
    assert "made step 300." in node.text()
    assert "the interpreter ends" in node.text()
    assert "Traceback" not in node.text()
    assert abs(read_tensors(nodes.folder / "output" / "model.safetensors")["weight"] - 1).max() < 0.1
