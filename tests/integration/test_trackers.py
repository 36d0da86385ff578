"""A node's curves in the tools that people keep them in, written by the tools' own clients."""

from __future__ import annotations

import importlib.util
import os
import re
import signal
from pathlib import Path

import pytest

from adpsgd_node.daemon.config.settings import UNFINISHED_EXIT_CODE
from support.node_process import PATIENCE_S, NodeProcess, Nodes
from support.trackers import TRACKERS, at_home

SCRIPT = """
import os, sys, time, torch, adpsgd_node
torch.manual_seed(1)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
with adpsgd_node.join(model, optimizer, batch_size=10) as node:
    while not node.should_stop:
        optimizer.zero_grad()
        loss = model(torch.ones(10, 4)).square().mean()
        loss.backward()
        optimizer.step()
        node.log(loss=loss, **{"eval/score": node.step + 0.25})
        while node.step == 100 and not (os.path.exists(sys.argv[1]) or node.should_stop):
            time.sleep(0.01)
    print(f"last score: {node.step + 0.25}.", flush=True)
"""

WITHOUT_WANDB = """
import sys
sys.modules["wandb"] = None
from adpsgd_cli.main import main
main()
"""

pytestmark = [
    pytest.mark.extended,
    pytest.mark.timeout(4 * PATIENCE_S),  # these clients take seconds to begin, and longer on a busy machine
]


def write(nodes: Nodes, name: str, text: str) -> str:
    path = nodes.folder / name
    path.write_text(text)
    return str(path)


def start(nodes: Nodes, *options: str, program: list[str] | None = None, **variables: str) -> NodeProcess:
    """Start a node whose script makes a hundred steps, and more once there is a file `go`."""
    given = [f"--output={nodes.folder / 'out'}", "--emulate-step-ms=5", *options]
    environment = {**at_home(nodes.folder), **variables}
    return nodes.start(
        "n0",
        *given,
        script=[write(nodes, "train.py", SCRIPT), str(nodes.folder / "go")],
        environment=environment,
        program=program or [],
    )


def last_score(node: NodeProcess) -> float:
    (found,) = re.findall(r"last score: ([\d.]+)\.", node.text())
    return float(found)


def need(tracker: str) -> None:
    """Skip a test in `make check-lowest` and `check-newest`, which install no trackers."""
    if importlib.util.find_spec(tracker) is None:
        pytest.skip(f"{tracker} is not installed")


@pytest.mark.parametrize(
    "tracker", ["tensorboard", *(pytest.param(name, marks=pytest.mark.slow) for name in ("wandb", "mlflow"))]
)
async def test_curves_go_on_when_a_node_comes_back_and_hold_its_last_values(nodes: Nodes, tracker: str) -> None:
    need(tracker)
    options = ["--samples=5000", f"--tracker={tracker}"]
    first = start(nodes, *options)
    await first.says("curves are ")
    first.signal(signal.SIGTERM)
    assert await first.ended() == UNFINISHED_EXIT_CODE, first.text()
    before = TRACKERS[tracker](nodes.folder, nodes.folder / "out").last

    again = start(nodes, *options)
    await again.says("curves are ")  # on a busy machine, the client's import takes longer than the whole run
    write(nodes, "go", "")
    assert await again.ended() == 0, again.text()
    curves = TRACKERS[tracker](nodes.folder, nodes.folder / "out")
    assert curves.last["eval/score"][1] == last_score(again)
    for name in ("loss", "eval/score", "adpsgd/run_samples"):
        assert curves.last[name][0] > before[name][0] > 0, name
    assert curves.runs == 1
    assert "WARNING n0 tracker" not in first.text() + again.text()


@pytest.mark.slow
async def test_a_tracker_that_fails_is_told_and_the_node_trains_on(nodes: Nodes) -> None:
    need("mlflow")
    node = start(nodes, "--samples=5000", "--tracker=mlflow", MLFLOW_TRACKING_URI="nowhere:")
    await node.says("tracker: mlflow: ")
    write(nodes, "go", "")
    assert await node.ended() == 0, node.text()
    assert (
        "WARNING n0 tracker: mlflow: training goes on, but this node draws no curves until this node is started again: "
        in node.text()
    )
    assert (nodes.folder / "out/model.safetensors").exists()


@pytest.mark.slow
async def test_a_tracker_that_hangs_holds_up_neither_training_nor_leaving(nodes: Nodes) -> None:
    need("tensorboard")
    write(nodes, "go", "")
    node = start(nodes, "--samples=100000000", "--tracker=tensorboard", "--drain-timeout=5")
    await node.says("curves are ")
    (tracker,) = [pid for pid in children(node.pid) if "adpsgd_node.tracking" in command(pid)]
    os.kill(tracker, signal.SIGSTOP)
    step = (await node.status()).step
    await node.wait_for(lambda status: status.step > step + 100, "further steps")
    node.signal(signal.SIGTERM)
    assert await node.ended() == UNFINISHED_EXIT_CODE, node.text()
    assert "did not store the last points in time" in node.text()
    await node.until(lambda: not Path(f"/proc/{tracker}").exists(), "the tracker's end")


def children(pid: int) -> list[int]:
    lists = Path(f"/proc/{pid}/task").glob("*/children")
    return [int(child) for one in lists for child in one.read_text().split()]


def command(pid: int) -> str:
    return Path(f"/proc/{pid}/cmdline").read_bytes().replace(b"\0", b" ").decode()


@pytest.mark.slow
async def test_a_missing_client_is_named_with_its_extra_before_anything_starts(nodes: Nodes) -> None:
    node = start(nodes, "--tracker=wandb", program=[write(nodes, "without_wandb.py", WITHOUT_WANDB)])
    assert await node.ended() == 2
    assert "pip install 'adpsgd-node[wandb]'" in node.last_error()
    assert "script started" not in node.text()
