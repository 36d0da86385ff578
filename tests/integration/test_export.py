"""The models of a run that trains, averaged by `adpsgd-node export`; nobody stops for it."""

from __future__ import annotations

import signal
import subprocess
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import numpy.typing as npt
import pytest

from adpsgd_node.checkpoint.models.stored_model import files_of, read_metadata, read_tensors
from adpsgd_node.core.membership.member import Phase
from support.command import command
from support.node_process import NodeProcess, Nodes, phase_of

pytestmark = pytest.mark.extended

NAMES = ("n0", "n1", "n2")
TOLERANCE = 1e-6
FAR = "--samples=100000000"
DIM = 5000
EXCHANGES = ("--chunk-bytes=4096", "--max-slowdown=100")
"""Of several chunks each, however busy this machine is."""


async def export(node: NodeProcess, *arguments: str) -> subprocess.CompletedProcess[str]:
    return await command(node.runtime, "export", node.name, *arguments, cwd=node.folder)


def paused(node: NodeProcess) -> npt.NDArray[np.float32]:
    """Return the parameters that the script had while it was paused."""
    kept: npt.NDArray[np.float32] = np.load(node.folder / "script.jsonl.paused.npy")
    return kept[:DIM]


async def start(nodes: Nodes, *options: str, script: Sequence[str] = ()) -> list[NodeProcess]:
    """Start nodes that move away from each other with each step, and exchange all the time."""
    moving = ["--lr=0", "--drift=0.01", f"--dim={DIM}", *script]
    group = await nodes.start_run(*NAMES, options=[FAR, *EXCHANGES, *options], script=moving)
    for node in group:
        await node.wait_for(lambda s: s.step > 20 and s.exchanges_initiated + s.exchanges_responded > 5, "exchanges")
        await node.wait_for(lambda s: all(phase_of(s, name) is Phase.TRAINING for name in NAMES), "all members")
    return group


async def goes_on(*group: NodeProcess) -> None:
    for node in group:
        before = await node.status()
        await node.wait_for(
            lambda s, before=before: s.step > before.step and s.exchanges_initiated > before.exchanges_initiated + 3,
            "steps and exchanges",
        )
        assert "Traceback" not in node.text(), node.text()


async def test_the_export_is_the_mean_of_the_models_as_they_stood_still_without_a_frozen_one(
    nodes: Nodes,
) -> None:
    group = await start(nodes)
    ended = await export(group[1], "--output", "average.safetensors")
    assert ended.returncode == 0, ended.stderr
    path = group[1].folder / "average.safetensors"
    assert ended.stdout == f"{path}\n"
    assert "averaged 3 models" in ended.stderr
    assert "not in the average" not in ended.stderr
    assert "missing from the file" not in ended.stderr

    expected = np.mean([paused(node).astype(np.float64) for node in group], axis=0)
    spread = max(float(np.abs(paused(node) - expected).max()) for node in group)
    assert spread > 100 * TOLERANCE, "the models are all the same: the mean proves nothing"
    assert float(np.abs(read_tensors(path)["weight"] - expected).max()) < TOLERANCE
    facts = read_metadata(path)
    assert facts["nodes"] == ",".join(NAMES)
    assert int(facts["samples"]) > 0
    await goes_on(*group)

    group[2].signal(signal.SIGSTOP)
    ended = await export(group[0])
    assert ended.returncode == 0, ended.stderr
    assert "averaged 2 models" in ended.stderr
    assert "n2 is not in the average: " in ended.stderr
    path = Path(ended.stdout.strip())
    assert path.parent == group[0].folder / "out"
    expected = np.mean([paused(node).astype(np.float64) for node in group[:2]], axis=0)
    assert float(np.abs(read_tensors(path)["weight"] - expected).max()) < TOLERANCE
    await goes_on(*group[:2])
    group[2].signal(signal.SIGCONT)
    await goes_on(group[2])


@pytest.mark.slow
async def test_steps_that_wait_for_a_round_stand_still_too(nodes: Nodes) -> None:
    group = await start(nodes, "--algorithm=d-psgd", "--topology=ring")
    ended = await export(group[2])
    assert ended.returncode == 0, ended.stderr
    assert "averaged 3 models" in ended.stderr
    expected = np.mean([paused(node).astype(np.float64) for node in group], axis=0)
    assert float(np.abs(read_tensors(Path(ended.stdout.strip()))["weight"] - expected).max()) < TOLERANCE
    for node in group:
        before = await node.status()
        await node.wait_for(lambda s, before=before: s.step > before.step + 3, "further rounds")


@pytest.mark.slow
async def test_only_an_earlier_export_is_replaced(nodes: Nodes) -> None:
    (node,) = await nodes.start_run("n0", options=[FAR])
    await node.training()
    mine = node.folder / "mine.txt"
    mine.write_text("not a model")
    refused = await export(node, "--output", str(mine))
    assert refused.returncode == 1
    assert f"{mine} exists and is not an earlier export of this run" in refused.stderr
    assert mine.read_text() == "not a model"
    assert (
        "is where a run writes its final model: choose another"
        in (await export(node, "--output", str(node.model))).stderr
    )
    for _ in range(2):
        again = await export(node, "--output", "again.safetensors")
        assert again.returncode == 0, again.stderr
        assert "averaged 1 models" in again.stderr


@pytest.mark.slow
async def test_an_export_in_several_files_replaces_an_earlier_one(nodes: Nodes) -> None:
    (node,) = await nodes.start_run("n0", options=[FAR, "--max-shard-size=1kB"], script=["--lr=0", f"--dim={DIM}"])
    await node.training()
    index = node.folder / "average.safetensors.index.json"
    for _ in range(2):
        ended = await export(node, "--output", "average.safetensors")
        assert ended.returncode == 0, ended.stderr
        assert ended.stdout == f"{index}\n"
        assert read_tensors(index)["weight"].size == DIM
        assert [file.name for file in files_of(index)] == [
            f"average-0000{part}-of-00002.safetensors" for part in (1, 2)
        ]
    refused = await export(node, "--output", str(index))
    assert refused.returncode == 1
    assert "leave out .index.json after --output" in refused.stderr
