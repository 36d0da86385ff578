"""A plain loop over a stream that never ends, with a schedule: both follow the run, and nothing asks `should_stop`."""

from __future__ import annotations

import re
import signal
from pathlib import Path

import pytest

from adpsgd_node.daemon.config.settings import UNFINISHED_EXIT_CODE
from support.node_process import NodeProcess, Nodes

SCRIPT = """
import itertools, os, sys, time, torch, adpsgd_node
from torch.optim.lr_scheduler import StepLR
from torch.utils.data import DataLoader, IterableDataset

class Rows(IterableDataset):
    def __iter__(self):
        return (torch.full((4,), row / 1e6) for row in itertools.count())

torch.manual_seed(1)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
with adpsgd_node.join(model, optimizer, batch_size=10) as node:
    begun = node.progress.samples // 10
    scheduler = node.follow(StepLR(optimizer, 100, gamma=0.5))  # a new one at each start of the script
    print(f"begins: step {begun} of the run has rate {scheduler.get_last_lr()[0]}.", flush=True)
    while not os.path.exists(sys.argv[2]):
        time.sleep(0.01)
    sizes = set()
    for rows in DataLoader(node.shard(Rows()), batch_size=10, num_workers=int(sys.argv[1])):
        optimizer.zero_grad()
        model(rows).square().mean().backward()
        optimizer.step()
        scheduler.step()
        sizes.add(len(rows))
        if node.step == 250:
            print("made 250 steps", flush=True)
    print("batches had", sizes, flush=True)
"""


def start(nodes: Nodes, name: str, workers: int, *options: str, seeds: list[str] | None = None) -> NodeProcess:
    script = nodes.folder / "train.py"
    script.write_text(SCRIPT)
    given = [f"--output={nodes.folder / name}", "--emulate-step-ms=2", *options]
    return nodes.start(name, *given, script=[str(script), str(workers), str(gate(nodes))], seeds=seeds or [])


def gate(nodes: Nodes) -> Path:
    """Return the file whose being there lets the scripts begin."""
    return nodes.folder / "all-have-joined"


@pytest.mark.slow
@pytest.mark.parametrize("workers", [0, 1])
async def test_a_loop_over_an_endless_stream_ends_with_the_run_on_all_nodes(nodes: Nodes, workers: int) -> None:
    first = start(nodes, "a", workers, "--samples=10000")
    seeds = [(await first.up()).self_member.address]
    group = [first, start(nodes, "b", workers, "--samples=10000", seeds=seeds)]
    for node in group:
        await node.says("begins: ")
    gate(nodes).touch()
    for node in group:
        assert await node.ended() == 0, node.text()
        assert "batches had {10}" in node.text()


async def test_a_schedule_made_anew_goes_on_with_the_runs_rate(nodes: Nodes) -> None:
    gate(nodes).touch()
    node = start(nodes, "a", 0, "--samples=1000000")
    await node.says("made 250 steps")
    node.signal(signal.SIGTERM)
    assert await node.ended() == UNFINISHED_EXIT_CODE, node.text()
    again = start(nodes, "a", 0, "--samples=1000000")
    await again.says("begins: ")
    found = re.search(r"begins: step (\d+) of the run has rate (\S+)\.\n", again.text())
    assert found
    assert int(found[1]) >= 250
    assert float(found[2]) == pytest.approx(0.1 * 0.5 ** (int(found[1]) // 100))
