"""After all nodes were killed, the run goes on from the newest training, even if only the script has saved that."""

from __future__ import annotations

import json
import re
import shutil
import signal
from collections.abc import Sequence
from pathlib import Path

import pytest
import torch

from adpsgd_node.checkpoint.folders.run_folder import move_aside
from adpsgd_node.daemon.control.admin import request_checkpoint
from adpsgd_node.errors import ConfigError
from support import resuming_script
from support.node_process import PATIENCE_S, NodeProcess, Nodes

pytestmark = pytest.mark.timeout(600)

TAKEN = "the script's own checkpoint is newer"
SLOW_KINDS = ("remaining", "counter", "bare", "steps_left", "joined", "accelerate", "transformers", "lightning")


@pytest.fixture
def alone(tmp_path: Path) -> list[float]:
    """Return the final weights under plain Python."""
    with torch.random.fork_rng():
        torch.manual_seed(0)
        script = resuming_script.Script(tmp_path, resumes=False)
        script.epochs()
    return script.model.weight.flatten().tolist()


def start(
    nodes: Nodes,
    kind: str,
    *words: str,
    name: str = "a",
    until: int = 0,
    seeds: Sequence[str] = (),
    options: Sequence[str] = (),
) -> NodeProcess:
    """Start a node whose script has a folder with the node's name. until: the epoch after which the script waits."""
    (folder := nodes.folder / name).mkdir(exist_ok=True)
    for earlier in folder.glob("wait-*"):
        earlier.unlink()
    if until:
        (folder / f"wait-{until}").touch()
    flags = "--epochs=8" if kind == "joined" else "--auto", "--checkpoint-interval=0", f"--output={folder / 'out'}"
    return nodes.start(
        name, *flags, *options, script=[resuming_script.__file__, kind, str(folder), *words], seeds=seeds
    )


async def end_after(node: NodeProcess, epoch: int, number: signal.Signals) -> None:
    await node.until(lambda: f"saved epoch {epoch}" in node.text(), f"epoch {epoch}", 200)
    node.signal(number)
    await node.ended()


async def stop_in_third_epoch(nodes: Nodes, kind: str) -> None:
    """Leave a checkpoint of the node, and an older one of the script."""
    node = start(nodes, kind, options=["--emulate-step-ms=100"])
    await node.until(lambda: "saved epoch 2" in node.text(), "two epochs", 200)
    await node.wait_for(lambda status: status.step > 21)
    await end_after(node, 2, signal.SIGTERM)


async def final_weights(nodes: Nodes, node: NodeProcess) -> list[float]:
    await node.until(lambda: node.process.poll() is not None, "its end", 200)
    assert await node.ended() == 0, node.text()
    assert "training is finished" in node.text(), node.text()
    return json.loads((nodes.folder / node.name / "weights.json").read_text())


@pytest.mark.parametrize("kind", ["epochs", *(pytest.param(kind, marks=pytest.mark.slow) for kind in SLOW_KINDS)])
async def test_a_killed_script_ends_with_the_weights_of_plain_python(
    nodes: Nodes, alone: list[float], kind: str
) -> None:
    await stop_in_third_epoch(nodes, kind)
    await end_after(second := start(nodes, kind, "--resume", until=5), 5, signal.SIGKILL)
    assert TAKEN not in second.text()
    third = start(nodes, kind, "--resume")
    assert await final_weights(nodes, third) == pytest.approx(alone, abs=1e-4), second.text() + third.text()
    # A Trainer derives its epoch from its own steps, so it may first go through a trained epoch with a no-op step.
    updates = [int(count) for count in re.findall(r"update (\d+) at", third.text()) if count != "50"]
    assert updates == list(range(51, 81))
    assert TAKEN in third.text()
    for text in (second.text(), third.text()):
        assert "has changed" not in text, text
        assert " WARNING " not in text, text


@pytest.mark.slow
async def test_the_node_needs_no_checkpoint_of_its_own(nodes: Nodes, alone: list[float]) -> None:
    await end_after(start(nodes, "epochs", until=1), 1, signal.SIGKILL)
    node = start(nodes, "epochs", "--resume")
    assert await final_weights(nodes, node) == pytest.approx(alone, abs=1e-4), node.text()
    assert " WARNING " not in node.text()


@pytest.mark.slow
async def test_the_file_of_another_experiment_is_refused_until_the_user_chooses_it(nodes: Nodes) -> None:
    await stop_in_third_epoch(nodes, "epochs")
    other = resuming_script.Script(nodes.folder / "a", resumes=False)
    torch.nn.init.constant_(other.model.weight, -3)
    other._save(6)
    content = (file := nodes.folder / "a/last.pt").read_bytes()
    for _ in range(2):
        node = start(nodes, "epochs", "--resume")
        assert await node.ended() == ConfigError.exit_code, node.text()
        assert "has not seen the script save these weights" in node.text()
        assert file.read_bytes() == content
    move_aside(nodes.folder / "a/out", nodes.folder / "a/out/checkpoints")  # as --fresh does
    assert max(await final_weights(nodes, start(nodes, "epochs", "--resume"))) < -2


@pytest.mark.slow
@pytest.mark.parametrize("order", ["ab", "ba"])
async def test_two_nodes_go_on_from_the_script_with_the_newer_file(
    nodes: Nodes, alone: list[float], order: str
) -> None:
    async def start_both(names: str, *words: str, until: int = 0) -> list[NodeProcess]:
        started: list[NodeProcess] = []
        for name in names:
            seeds = [(await node.up()).self_member.address for node in started]
            options = "--emulate-step-ms=400", "--cold-start-timeout=100"
            started.append(start(nodes, "epochs", *words, name=name, until=until, seeds=seeds, options=options))
        return started

    a, b = await start_both("ab", until=5)
    await b.training()
    await a.says("saved epoch 1")
    older = shutil.copy(nodes.folder / "a/last.pt", nodes.folder / "older.pt")
    for node in (a, b):
        await request_checkpoint(node.socket, PATIENCE_S)
    for node in (a, b):
        await node.says("saved epoch 5")
    for node in (a, b):
        await end_after(node, 5, signal.SIGKILL)
    shutil.copy(older, nodes.folder / "a/last.pt")
    saved = torch.load(nodes.folder / "b/last.pt")[1]["weight"].flatten().tolist()

    for node in await start_both(order, "--resume"):
        weights = await final_weights(nodes, node)
        assert (TAKEN in node.text()) == (node.name == "b"), node.text()
        assert "saved epoch 8" in node.text()
        assert all(final > before for final, before in zip(weights, saved, strict=True))
        assert weights == pytest.approx(alone, abs=0.15)
