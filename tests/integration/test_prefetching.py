"""A script that reads its loader through a prefetcher trains as it does under plain Python."""

from __future__ import annotations

import re
import runpy

import pytest
import torch

from support.node_process import Nodes

SCRIPT = """
import os, queue, sys, threading, torch
from concurrent.futures import ThreadPoolExecutor
from torch.utils.data import DataLoader

class Background(threading.Thread):
    def __init__(self, batches):
        super().__init__(daemon=True)
        self.batches, self.ready = batches, queue.Queue(4)
        self.start()
    def run(self):
        for batch in self.batches:
            self.ready.put(batch)
        self.ready.put(None)
    def __iter__(self):
        return self
    def __next__(self):
        if (batch := self.ready.get()) is None:
            raise StopIteration
        return batch

class BackgroundLoader(DataLoader):
    def __iter__(self):
        return Background(super().__iter__())

def generated(loader):
    ready = Background(loader).ready
    while True:
        if (batch := ready.get()) is None:
            return
        yield batch

def awaited(loader):
    ready = queue.Queue(4)
    def fill():
        for batch in loader:
            ready.put(batch)
    with ThreadPoolExecutor(1) as pool:
        filled = pool.submit(fill)
        for _ in range(len(loader)):
            yield ready.get()
        filled.result()

def submitted(loader):
    with ThreadPoolExecutor(1) as pool:
        batches = iter(loader)
        while (batch := pool.submit(next, batches, None).result()) is not None:
            yield batch

model, data = torch.nn.Linear(1, 1), torch.linspace(0, 1, 120)[:, None]
loader, own_loader = DataLoader(data, 4), BackgroundLoader(data, 4)
saved = torch.load("{folder}/last.pt")
model.load_state_dict(saved["model"])
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
{setup}
for lap in range(saved["done"], 6):
    for batch in {batches}:
        if lap == 4 and os.path.exists("{folder}/stop"):
            sys.exit(0)
        optimizer.zero_grad()
        (model(batch) - 3 * batch).square().mean().backward()
        optimizer.step()
        {after_step}
result = f"result {{model.weight.item():.5f}}"
print(result)
"""
SCHEDULE = {
    "setup": "schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 180)",
    "after_step": "schedule.step()",
}
FURTHER = ("own_loader", "generated(loader)", "Background(Background(loader))")
PREFETCHERS = ["Background(loader)", *(pytest.param(batches, marks=pytest.mark.slow) for batches in FURTHER)]


def write_script(nodes: Nodes, batches: str, done: int = 0, setup: str = "", after_step: str = "") -> str:
    """Write the script and its checkpoint, and return its result under plain Python."""
    script = nodes.folder / "train.py"
    torch.save({"model": {"weight": torch.zeros(1, 1), "bias": torch.zeros(1)}, "done": done}, nodes.folder / "last.pt")
    script.write_text(SCRIPT.format(folder=nodes.folder, batches=batches, setup=setup, after_step=after_step))
    return runpy.run_path(str(script))["result"]


async def log_of_node(nodes: Nodes) -> str:
    options = ["--auto", "--epochs=6", f"--output={nodes.folder / 'out'}", "--max-restarts=0"]
    node = nodes.start("a", *options, script=[str(nodes.folder / "train.py")])
    assert await node.ended() == 0, node.text()
    return node.text()


@pytest.mark.parametrize("batches", PREFETCHERS)
async def test_a_stopped_script_ends_with_the_weights_of_plain_python(nodes: Nodes, batches: str) -> None:
    expected = write_script(nodes, batches, **SCHEDULE)
    (nodes.folder / "stop").touch()
    await log_of_node(nodes)
    (nodes.folder / "stop").unlink()
    log = await log_of_node(nodes)
    assert re.findall(r"result \S+|WARNING.*", log) == [expected], log


@pytest.mark.parametrize("batches", PREFETCHERS)
async def test_a_loop_of_any_name_begins_the_run_at_its_checkpoint(nodes: Nodes, batches: str) -> None:
    expected, log = write_script(nodes, batches, done=4), await log_of_node(nodes)
    assert "the run begins at 480 samples" in log
    assert re.findall(r"result \S+|WARNING.*", log) == [expected], log


@pytest.mark.slow
async def test_a_script_that_waits_for_its_threads_future_ends_with_the_weights_of_plain_python(nodes: Nodes) -> None:
    expected, script = write_script(nodes, "awaited(loader)", **SCHEDULE), nodes.folder / "train.py"
    impatient = "from adpsgd_node.trainer.data import prefetching\nprefetching.PATIENCE_S = 5\n"
    script.write_text(impatient + script.read_text())
    log = await log_of_node(nodes)
    assert re.findall(r"result \S+|WARNING.*", log) == [expected], log


@pytest.mark.slow
async def test_a_thread_without_a_queue_gets_a_warning(nodes: Nodes) -> None:
    write_script(nodes, "submitted(loader)")
    assert "another thread reads the training loader" in await log_of_node(nodes)
