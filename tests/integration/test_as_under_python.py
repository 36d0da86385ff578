"""A real node runs its script as plain Python would: in a terminal, under Slurm's signals, and in a notebook."""

from __future__ import annotations

import os
import signal
import subprocess
import sys

import pytest

from adpsgd_node.daemon.config.settings import UNFINISHED_EXIT_CODE
from support.node_process import TRAINER, NodeProcess, Nodes
from support.patience import on_clock
from support.terminal import Terminal

LOOP = """
import os, signal, time, torch
from torch.utils.data import DataLoader, TensorDataset

def on_warning(*_):
    print("warned", os.environ.get("RANK", 0), "worker" if torch.utils.data.get_worker_info() else "trainer")

signal.signal(signal.SIGUSR1, on_warning)
model = torch.nn.Linear(4, 1)
if "RANK" in os.environ:
    torch.distributed.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
loader = DataLoader(TensorDataset(torch.ones(100_000, 4)), batch_size=2, num_workers=1)
for step, (inputs,) in enumerate(loader):
    model(inputs).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    time.sleep(0.01)
    if step == 5:
        print("has made steps")
"""
ASKS = """
import runpy, signal, sys
signal.signal(signal.SIGUSR1, lambda *_: print("warned"))
print("answer:", input("go on? "))
sys.argv = sys.argv[1:]
runpy.run_path(sys.argv[0], run_name="__main__")
"""


def environment(nodes, code):
    """Return the variables for a node whose script is the console command `tune`."""
    command = nodes.folder / "bin" / "tune"
    command.parent.mkdir()
    command.write_text(f"#!/usr/bin/env python3\n{code}")
    command.chmod(0o755)
    return {"PATH": f"{command.parent}{os.pathsep}{os.environ['PATH']}", "XDG_RUNTIME_DIR": str(nodes.runtime)}


def up(*words):
    options = ["--name=a", "--listen=127.0.0.1:0", "--http=127.0.0.1:0", "--output=out", "--epochs=1000"]
    return [sys.executable, "-m", "adpsgd_cli", "up", *options, *words]


def checkpoints(folder):
    return list(folder.glob("out/checkpoints/*/manifest.json"))


@pytest.mark.extended
async def test_command_in_a_terminal_gets_its_answer_and_its_signal_and_ctrl_c_drains(nodes: Nodes, tmp_path) -> None:
    with Terminal(up("tune", str(TRAINER)), environment=environment(nodes, ASKS), cwd=str(tmp_path)) as terminal:
        terminal.until("go on? ")
        terminal.type("yes\n")
        terminal.until("answer: yes")
        (tmp_path / "node.log").symlink_to("out/node.log")
        await NodeProcess("a", "default", tmp_path, nodes.runtime, terminal.process).training()
        terminal.process.send_signal(signal.SIGUSR1)
        terminal.until("warned")
        terminal.type("\x03")
        assert terminal.ended() == 130, terminal.text
    assert "KeyboardInterrupt" not in terminal.text
    assert checkpoints(tmp_path)


@pytest.mark.slow
def test_each_rank_of_a_command_gets_the_signal_and_one_without_a_handler_drains(nodes: Nodes, tmp_path) -> None:
    with Terminal(
        up("--auto", "--ranks=2", "tune"), environment=environment(nodes, LOOP), cwd=str(tmp_path)
    ) as terminal:
        terminal.until("has made steps")
        terminal.process.send_signal(signal.SIGUSR1)
        terminal.until("warned 0 trainer")
        terminal.until("warned 1 trainer")
        terminal.process.send_signal(signal.SIGUSR2)
        assert terminal.ended() == UNFINISHED_EXIT_CODE, terminal.text
    assert "1 worker" not in terminal.text
    assert checkpoints(tmp_path)


@pytest.mark.slow
async def test_node_leaves_with_a_checkpoint_if_its_script_has_no_handler(nodes: Nodes) -> None:
    node = nodes.start("n0", "--samples=1000000000")
    await node.training()
    node.signal(signal.SIGUSR1)
    assert await node.ended() == UNFINISHED_EXIT_CODE, node.text()
    assert "SIGUSR1" in node.text()
    assert checkpoints(node.folder)


NOTEBOOK = '''
import sys, torch, adpsgd_node
from torch.utils.data import DataLoader, TensorDataset

BUILD = """
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
loader = DataLoader(TensorDataset(torch.ones(40, 4)), batch_size=2)
"""
TRAIN = """
node = adpsgd_node.join(model, optimizer, epochs=1, listen="127.0.0.1:0", http="127.0.0.1:0", output="out")
print("begins at", node.progress.samples > 0)
loader = node.loader(loader)
for step, (inputs,) in enumerate(loader):
    model(inputs).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    if step == stop_at:
        raise KeyboardInterrupt
node.finish()
"""
sys.ps1 = "In : "
for number, (cell, stop_at) in enumerate([(BUILD + TRAIN, 3), (BUILD + TRAIN, 3), (TRAIN, None)]):
    try:
        exec(compile(cell, f"<cell {number}>", "exec"))
    except KeyboardInterrupt as error:
        sys.last_value = error  # as IPython does: the traceback keeps the loop's iterator alive
'''


@pytest.mark.slow
def test_interrupted_cell_runs_again_with_a_new_model_and_with_the_same(nodes: Nodes, tmp_path) -> None:
    ended = subprocess.run(
        [sys.executable, "-c", NOTEBOOK],
        cwd=tmp_path,
        env={**os.environ, "XDG_RUNTIME_DIR": str(nodes.runtime)},
        capture_output=True,
        text=True,
        timeout=on_clock(240),
        check=False,
    )
    assert ended.returncode == 0, ended.stderr
    assert ended.stdout.splitlines() == ["begins at False", "begins at True", "begins at True"]
    assert ended.stderr.count("the new one takes its place") == 2
    assert (tmp_path / "out" / "model.safetensors").exists()
