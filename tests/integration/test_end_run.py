"""A script ends the run for all nodes, by itself or with most of the others."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import numpy as np
import pytest

from adpsgd_node.checkpoint.model_file import read_metadata, read_tensors
from adpsgd_node.core.membership.member import Phase
from adpsgd_node.wire.admin import Status
from support import ending_trainer
from support.command import command
from support.node_process import NodeProcess, Nodes

pytestmark = pytest.mark.extended

SCRIPT = str(Path(ending_trainer.__file__))
FAR = "--samples=100000000"
"""A target that no test reaches."""


async def start(nodes: Nodes, scripts: list[tuple[str, ...]], *options: str) -> list[NodeProcess]:
    """Start a node for each script, the first alone until it trains."""
    group: list[NodeProcess] = []
    seeds: list[str] = []
    for index, arguments in enumerate(scripts):
        node = nodes.start(f"n{index}", *options, seeds=seeds, script=[SCRIPT, *arguments])
        seeds = seeds or [(await node.up()).self_member.address]
        group.append(node)
    return group


async def assert_all_end_as_one(group: list[NodeProcess]) -> None:
    for node in group:
        assert await node.ended() == 0, node.text()
    first, *others = (read_tensors(node.model) for node in group)
    for other in others:
        assert all(np.allclose(first[name], other[name], rtol=1e-2, atol=1e-2) for name in first)
    assert all(int(read_metadata(node.model)["samples"]) < 1_000_000 for node in group)


async def test_end_run_ends_it_for_all_nodes(nodes: Nodes) -> None:
    group = await start(nodes, [(), ("--end-after=200",)], FAR)
    await assert_all_end_as_one(group)
    assert "the run ends early for all nodes" in group[1].text()


@pytest.mark.slow
async def test_end_run_ends_a_run_without_a_target(nodes: Nodes) -> None:
    gate = nodes.folder / "both-train"
    group = await start(nodes, [(f"--end-when={gate}", "--break-off"), ()])
    await group[1].training()
    gate.touch()
    await assert_all_end_as_one(group)


@pytest.mark.slow
async def test_one_vote_of_three_does_not_end_the_run_and_a_second_does(nodes: Nodes) -> None:
    first, second = nodes.folder / "first-vote", nodes.folder / "second-vote"
    group = await start(nodes, [(), ("--vote", f"--end-when={first}"), ("--vote", f"--end-when={second}")], FAR)
    for node in group:
        await node.wait_for(lambda s: sum(e.member.phase is Phase.TRAINING for e in s.members) == 3, "all being there")

    first.touch()
    await group[1].says("votes=1 nodes=3")
    step = (await group[2].training()).step
    asked = await group[2].wait_for(lambda s: s.step > step + 200, "further steps")
    assert asked.samples_target == 100_000_000

    second.touch()
    await assert_all_end_as_one(group)
    assert any("the scripts of 2 of 3 nodes asked to end the run" in node.text() for node in group)


@pytest.mark.slow
async def test_a_node_that_asked_alone_stops_when_the_other_is_dead_and_leaves_the_run_open(nodes: Nodes) -> None:
    other, asks = await start(nodes, [(), ("--vote", "--end-after=50")], FAR)
    await asks.says("all nodes train on until the scripts of most nodes")
    other.signal(signal.SIGKILL)
    assert await asks.ended() == 0, asks.text()
    assert "The run stays open" in asks.text()
    assert "of its target of 100000000" in asks.text()


@pytest.mark.slow
async def test_a_script_that_starts_again_has_withdrawn_its_vote(nodes: Nodes) -> None:
    gate = nodes.folder / "gate"
    waits, asks = await start(nodes, [("--vote", f"--end-when={gate}"), ("--vote", "--end-after=50")], FAR)
    await asks.says("asked to end the run")
    os.kill((await asks.training()).trainer_pid, signal.SIGKILL)
    await asks.says("the script was restarted, and continues with the trained model")
    told = (await asks.training()).self_member

    def heard(status: Status) -> bool:
        members = [entry.member for entry in status.members]
        return any(each.id == told.id and each.incarnation >= told.incarnation for each in members)

    await waits.wait_for(heard, "news of the other")
    gate.touch()
    await waits.says("votes=1 nodes=2")


@pytest.mark.slow
async def test_a_node_whose_loop_is_broken_off_says_for_whom_it_waits(nodes: Nodes) -> None:
    group = await start(nodes, [(), ("--vote", "--end-after=50", "--break-off")], FAR, "--finish-timeout=1")
    await group[1].says("waits for nodes that still train: n0")
    *_, advice = (part for part in group[1].text().split("`") if part.startswith("adpsgd-node set"))
    assert (await command(nodes.runtime, *advice.split()[1:], "n0", "--run=test")).returncode == 0
    await assert_all_end_as_one(group)
