"""Version 0.3.0 takes a run for finished when its scripts end before the target; our nodes leave such a run open."""

from __future__ import annotations

from pathlib import Path

import pytest

from adpsgd_node.checkpoint.model_file import read_metadata
from support.node_process import NodeProcess, Nodes, trainer
from support.numpy_trainer import BATCH
from support.release_0_3 import COMMIT
from support.released import TRAINER, released_program

pytestmark = pytest.mark.slow

TESTS = Path(__file__).parents[1]
"""The release's script imports a helper from here."""
STEPS = 30
"""Steps after which each script ends."""


def start(nodes: Nodes, name: str, *, released: bool) -> NodeProcess:
    program = released_program(COMMIT)
    script = [str(program / TRAINER)] if released else trainer()
    return nodes.start(
        name,
        f"--samples={10 * STEPS * BATCH}",
        f"--output={nodes.folder / 'outputs' / name}",
        "--cold-start-timeout=1",
        script=[*script, f"--max-steps={STEPS}"],
        environment={"PYTHONPATH": f"{program}:{TESTS}"} if released else {},
    )


def model_steps(nodes: Nodes, name: str) -> int:
    return int(read_metadata(nodes.folder / "outputs" / name / "model.safetensors")["steps"])


async def test_a_run_that_the_release_has_finished_early_stays_finished(nodes: Nodes) -> None:
    assert await start(nodes, "a", released=True).ended() == 0
    again = start(nodes, "a", released=False)
    await again.ended()
    assert f"(trained on {STEPS * BATCH} samples)" in again.text()
    assert model_steps(nodes, "a") == STEPS
