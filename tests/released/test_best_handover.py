"""A node of 0.7.0 cannot take a best model, but ends with one that a node of ours has taken."""

from __future__ import annotations

import signal

import pytest
from safetensors.numpy import load_file

from adpsgd_node.checkpoint.best_file import BEST_FILE
from adpsgd_node.core.membership.member import Phase
from support import evaluating_trainer
from support.node_process import NodeProcess, Nodes, phase_of
from support.release_0_3 import LEAN
from support.release_0_7 import COMMIT
from support.released import end_of, released_program

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]


async def start_group(nodes: Nodes, *names: str) -> list[NodeProcess]:
    """Start these nodes, of which "released" runs 0.7.0, and "leaver" has the best evaluation."""
    group: list[NodeProcess] = []
    for name in names:
        group.append(
            nodes.start(
                name,
                "--samples=100000000",
                seeds=[(await node.up()).self_member.address for node in group[:1]],
                script=[evaluating_trainer.__file__, "--loss=1" if name == "leaver" else "--loss=2"],
                environment={"PYTHONPATH": f"{released_program(COMMIT)}:{LEAN}"} if name == "released" else {},
            )
        )
    for node in group:
        await node.says("evaluated, kept: True")
    await group[0].wait_for(lambda s: all(phase_of(s, name) is Phase.TRAINING for name in names), "all training")
    return group


async def test_a_node_warns_if_only_the_release_stays(nodes: Nodes) -> None:
    leaver, _ = await start_group(nodes, "leaver", "released")
    leaver.signal(signal.SIGTERM)
    await leaver.ended()
    assert "no other node can take the run's best model (released runs an earlier version" in leaver.text()


async def test_the_release_ends_with_the_model_that_was_handed_over(nodes: Nodes) -> None:
    leaver, released, taker = await start_group(nodes, "leaver", "released", "taker")
    leaver.signal(signal.SIGTERM)
    await leaver.ended()
    await taker.end_run_soon()
    best = load_file(leaver.folder / "out" / BEST_FILE)
    for node in (released, taker):
        assert await end_of(node) == 0, node.text()
        final = load_file(node.model)
        assert {name: final[name].tobytes() for name in best} == {name: best[name].tobytes() for name in best}
