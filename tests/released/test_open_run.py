"""Version 0.3.0 takes a run for finished when its scripts end before the target; our nodes leave such a run open."""

from __future__ import annotations

from collections.abc import Sequence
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


def start(nodes: Nodes, name: str, *arguments: str, released: bool, seeds: Sequence[str] = ()) -> NodeProcess:
    program = released_program(COMMIT)
    script = [str(program / TRAINER)] if released else trainer()
    return nodes.start(
        name,
        f"--samples={10 * STEPS * BATCH}",
        f"--output={nodes.folder / 'outputs' / name}",
        "--cold-start-timeout=1",
        script=[*script, f"--max-steps={STEPS}", *arguments],
        seeds=seeds,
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


async def test_a_node_of_the_release_trains_on_once_our_node_has_continued_the_run(nodes: Nodes) -> None:
    gate = nodes.folder / "both-train"
    for job in (1, 2):
        new = start(nodes, "new", f"--start-when={gate}", released=False)
        await new.says("training starts")
        old = start(nodes, "old", f"--start-when={gate}", released=True, seeds=[(await new.up()).self_member.address])
        await old.says("training starts")
        await new.wait_for(lambda status: len(status.members) == 2, "both being there")
        gate.touch()
        assert [await new.ended(), await old.ended()] == [0, 0]
        assert "The run stays open" in new.text()
        assert model_steps(nodes, "new") == model_steps(nodes, "old") == 2 * STEPS * job
        gate.unlink()
