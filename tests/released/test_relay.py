"""Nodes of the released program know no relayed calls: beside one, outbound-only nodes exchange as they always did."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest

from adpsgd_node.core.membership.member import Phase
from support.node_process import Nodes, trainer
from support.released import TRAINER

pytestmark = pytest.mark.extended


@pytest.mark.slow
@pytest.mark.parametrize("old", ["a", "c"])
async def test_two_outbound_only_nodes_leave_out_what_needs_a_relay(nodes: Nodes, released: Path, old: str) -> None:
    """Only c can be called. In a ring of three, all are neighbors."""
    seeds: list[str] = []
    group, start = [], f"--start-when={nodes.folder / 'start'}"
    for name in ("c", "a", "b"):
        hidden = ["--outbound-only"] if seeds else []
        node = nodes.start(
            name,
            "--topology=ring",
            "--samples=6000",
            *hidden,
            seeds=seeds,
            script=[str(released / TRAINER), "--log=LOG", start] if name == old else trainer("--steps-per-s=60", start),
            environment={"PYTHONPATH": str(released)} if name == old else {},
        )
        seeds = seeds or [(await node.up()).self_member.address]
        group.append(node)
    # The released program starts more slowly than the others, which could otherwise end the run without it.
    b = group[-1]
    await b.wait_for(lambda s: [entry.member.phase for entry in s.members] == [Phase.TRAINING] * 3, "all three")
    (nodes.folder / "start").touch()
    status = await b.wait_for(lambda s: s.exchanges_initiated > 5, "exchanges")
    assert [entry.member.name for entry in status.members if entry.neighbor] == ["c"]
    for node in group:
        assert await node.ended() == 0, node.text()
        assert "never average" not in node.text()


@pytest.mark.slow
async def test_the_only_callable_node_trains_on_from_its_checkpoint_and_says_what_it_could_not_do(
    nodes: Nodes, released: Path
) -> None:
    options = ["--samples=100000000"]
    output = f"--output={nodes.folder / 'desk'}"
    desk = nodes.start("desk", *options, output, script=trainer("--steps-per-s=30"))
    address = (await desk.training()).self_member.address
    old = nodes.start(
        "old",
        *options,
        "--outbound-only",
        seeds=[address],
        script=[str(released / TRAINER), "--log=LOG"],
        environment={"PYTHONPATH": str(released)},
    )
    await desk.wait_for(lambda s: s.exchanges_responded > 0, "an exchange")

    desk.signal(signal.SIGTERM)
    await desk.ended()
    assert "no other node has this node's last training steps (nobody can call old)" in desk.text()

    desk = nodes.start("desk", *options, output, f"--listen={address}", script=trainer("--steps-per-s=30"))
    await desk.wait_for(lambda s: s.exchanges_responded > 0, "another exchange")
    assert "resuming from a checkpoint" in desk.text()
    assert "cannot call old (--outbound-only) to copy the model" in desk.text()
    assert old.process.poll() is None, old.text()
