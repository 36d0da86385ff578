"""A run that a node of an earlier release began averages every float buffer, also when our program continues it."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest

from adpsgd_node.checkpoint.manifest import MANIFEST_FILE
from support.node_process import NodeProcess, Nodes
from support.released import end_of, released_program

pytestmark = [pytest.mark.extended, pytest.mark.timeout(600)]  # they load torch

AVERAGES_ALL = "317493d1b21daa56b4a118cd66b28549175c65cd"
"""The last commit whose nodes average every float buffer."""
SCRIPT = Path(__file__).with_name("bank.py")
TARGET = 800_000
STEPS = 200
OWN = " own="
"""In the log of a node that keeps buffers of its own."""


@pytest.fixture(scope="module")
def earlier() -> Path:
    return released_program(AVERAGES_ALL)


def start(nodes: Nodes, program: Path | None) -> NodeProcess:
    """program: where the earlier one lies; None: ours."""
    return nodes.start(
        "a",
        f"--samples={TARGET}",
        f"--output={nodes.folder / 'a-out'}",
        script=[str(SCRIPT), str(nodes.folder)],
        environment={"PYTHONPATH": str(program)} if program else {},
    )


def joined(node: NodeProcess) -> str:
    """Return the log line that says which tensors are averaged."""
    return next(line for line in node.text().splitlines() if "the model is ready and training starts" in line)


@pytest.mark.slow
async def test_a_checkpoint_of_the_earlier_release_keeps_its_rule(nodes: Nodes, earlier: Path) -> None:
    (nodes.folder / "begin").touch()
    old = start(nodes, earlier)
    await old.wait_for(lambda status: status.step > STEPS, "its steps")
    old.signal(signal.SIGTERM)
    assert await end_of(old) == 0, old.text()
    assert list((nodes.folder / "a-out").glob(f"checkpoints/*/{MANIFEST_FILE}")), "it has kept nothing to go on from"

    ours = start(nodes, None)
    await ours.wait_for(lambda status: status.step > STEPS, "its steps")
    assert "bank" in joined(ours)
    assert OWN not in joined(ours)
