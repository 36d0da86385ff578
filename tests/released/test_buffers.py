"""A run that a node of an earlier release began averages every float buffer, and ours take part in it."""

from __future__ import annotations

import signal
from pathlib import Path

import numpy as np
import pytest

from adpsgd_node.checkpoint.manifest import MANIFEST_FILE
from adpsgd_node.checkpoint.model_file import read_tensors
from adpsgd_node.core.membership.member import Phase
from support.node_process import NodeProcess, Nodes
from support.released import end_of, released_program

pytestmark = [pytest.mark.extended, pytest.mark.timeout(600)]  # they load torch

AVERAGES_ALL = "317493d1b21daa56b4a118cd66b28549175c65cd"
"""The last commit whose nodes average every float buffer."""
SCRIPT = Path(__file__).with_name("bank.py")
TARGET = 8_000
STEPS = 200
TOLERANCE = 1e-3
"""Of a run, by default: the relative distance below which two models count as equal."""
OWN = " own="
"""In the log of a node that keeps buffers of its own."""


@pytest.fixture(scope="module")
def earlier() -> Path:
    return released_program(AVERAGES_ALL)


def start(nodes: Nodes, name: str, program: Path | None, samples: int, seeds: list[str], output: str) -> NodeProcess:
    """program: where the earlier one lies; None: ours."""
    return nodes.start(
        name,
        f"--samples={samples}",
        f"--output={nodes.folder / output}",
        script=[str(SCRIPT), str(nodes.folder)],
        seeds=seeds,
        environment={"PYTHONPATH": str(program)} if program else {},
    )


def joined(node: NodeProcess) -> str:
    """Return the log line that says which tensors are averaged."""
    return next(line for line in node.text().splitlines() if "the model is ready and training starts" in line)


@pytest.mark.slow
@pytest.mark.parametrize("first", ["old", pytest.param("new", marks=pytest.mark.campaign)])
async def test_a_model_with_a_memory_bank_trains_on_both(nodes: Nodes, earlier: Path, first: str) -> None:
    started: list[NodeProcess] = []
    for name in (first, "old" if first == "new" else "new"):
        seeds = [(await node.status()).self_member.address for node in started]
        node = start(nodes, name, earlier if name == "old" else None, TARGET, seeds, f"{name}-out")
        started.append(node)
        await node.wait_for(lambda status: status.self_member.phase is Phase.TRAINING, "its model")
    for node in started:
        await node.wait_for(lambda s: [e.member.phase for e in s.members] == [Phase.TRAINING] * 2, "both being there")
    (nodes.folder / "begin").touch()
    assert [await end_of(node) for node in started] == [0, 0], "\n".join(node.text() for node in started)
    assert (OWN in joined(nodes.started["new"])) == (first == "new"), "the node that begins the run sets the rule"

    models = (read_tensors(nodes.folder / f"{name}-out" / "model.safetensors") for name in ("old", "new"))
    old, new = (np.concatenate([part.ravel() for _, part in sorted(model.items())]) for model in models)
    assert np.linalg.norm(old - new) <= TOLERANCE * np.linalg.norm(old), "the earlier one averages the bank, too"


@pytest.mark.slow
async def test_a_checkpoint_of_the_earlier_release_keeps_its_rule(nodes: Nodes, earlier: Path) -> None:
    (nodes.folder / "begin").touch()
    old = start(nodes, "a", earlier, 100 * TARGET, [], "a-out")
    await old.wait_for(lambda status: status.step > STEPS, "its steps")
    old.signal(signal.SIGTERM)
    assert await end_of(old) == 0, old.text()
    assert list((nodes.folder / "a-out").glob(f"checkpoints/*/{MANIFEST_FILE}")), "it has kept nothing to go on from"

    ours = start(nodes, "a", None, 100 * TARGET, [], "a-out")
    await ours.wait_for(lambda status: status.step > STEPS, "its steps")
    assert "bank" in joined(ours)
    assert OWN not in joined(ours)
