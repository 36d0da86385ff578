"""A new run waits for its machines, and a machine waits for a seed that has yet to begin the next run."""

from __future__ import annotations

import signal

import pytest

from adpsgd_cli.demo.cluster import free_ports
from support.node_process import Nodes, trainer

pytestmark = pytest.mark.extended


async def test_only_a_new_run_waits_for_its_nodes_and_a_stopped_node_has_its_exit_code(nodes: Nodes) -> None:
    options = ["--wait-for-nodes=2", "--unfinished-exit-code=75", "--cold-start-timeout=0"]
    output = f"--output={nodes.folder / 'a'}"
    first = nodes.start("a", *options, output)
    await first.says("waiting for 1 more node")
    status = await first.status()
    assert status.step == 0

    second = nodes.start("b", *options, seeds=[status.self_member.address])
    for node in (second, first):
        await node.training()
        await node.wait_for(lambda status: status.step > 0)
        node.signal(signal.SIGTERM)
        assert await node.ended() == 75

    await nodes.start("a", *options, output).training()


async def test_a_node_waits_for_a_seed_whose_run_is_over_to_begin_the_next(nodes: Nodes) -> None:
    address = f"127.0.0.1:{free_ports(1)[0]}"
    options = ["--samples=200", "--unfinished-exit-code=75"]
    earlier = nodes.start("a", f"--listen={address}", "--stay", *options, script=trainer(), run="one")
    await earlier.says("the run is finished")

    second = nodes.start("b", seeds=[address], run="two")
    await second.says("its run is over")
    earlier.signal(signal.SIGTERM)
    assert await earlier.ended() == 0

    nodes.start("a", f"--listen={address}", run="two")
    await second.training()
