"""Nodes never agree on half a model: if they differ at the end, no node ends well."""

from __future__ import annotations

from pathlib import Path

import pytest

from adpsgd_node.core.membership.member import Phase
from support import lying_node
from support.node_process import NodeProcess, Nodes, trainer

pytestmark = pytest.mark.extended

DISAGREEMENT = 17
"""Exit code of docs/reference/exit-codes.md."""


def _wrote_its_own(node: NodeProcess) -> None:
    assert node.model.exists()
    assert list((node.folder / "out" / "checkpoints").glob("0*"))
    assert "started again" not in node.text().partition("has written the run's final model")[2]


@pytest.mark.guarantee
@pytest.mark.timeout(300)
async def test_when_frozen_tensors_differ_at_the_end_no_node_ends_well_and_each_keeps_its_model(nodes: Nodes) -> None:
    group = await nodes.start_together("n0", "n1", options=["--epochs=2"], scripts={"n1": ["--frozen-at-end=2"]})
    for node, other in zip(group, reversed(group), strict=True):
        assert await node.ended() == DISAGREEMENT, node.text()
        assert f"final models of this node and {other.name} differ" in node.last_error()
        assert "do not average: frozen.weight;" in node.last_error()
        assert node.events("finished")[0]["distance"] == float("inf")
        _wrote_its_own(node)


@pytest.mark.slow
async def test_nodes_in_quarantine_to_the_end_do_not_report_agreement(nodes: Nodes) -> None:
    gate = nodes.folder / "all-have-joined"
    script = trainer(f"--start-when={gate}", "--max-steps=300")
    first = nodes.start("n0", "--finish-timeout=2", script=script)
    second = nodes.start(
        "n1",
        "--finish-timeout=2",
        seeds=[(await first.up()).self_member.address],
        script=script,
        program=(str(Path(lying_node.__file__)),),
        environment={lying_node.VARIABLE: "nan:5"},
    )
    for node in (first, second):
        await node.wait_for(lambda s: sum(e.member.phase is Phase.TRAINING for e in s.members) == 2, "both being there")
    gate.touch()
    for node in (first, second):
        assert await node.ended() == DISAGREEMENT, node.text()
        assert "this node could not average its model with" in node.last_error()
        _wrote_its_own(node)
