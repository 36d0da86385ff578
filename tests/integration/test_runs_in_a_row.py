"""A new run waits for its machines, and a machine waits for a seed that has yet to begin the next run."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys

import pytest

from adpsgd_cli.demo.cluster import free_ports
from adpsgd_node.errors import RunFinishedError
from support.node_process import TRAINER, Nodes, trainer

pytestmark = pytest.mark.extended


def join_token(nodes: Nodes) -> str:
    command = [sys.executable, "-m", "adpsgd_cli", "invite"]
    variables = os.environ | {"XDG_RUNTIME_DIR": str(nodes.runtime)}
    invitation = subprocess.run(command, env=variables, capture_output=True, text=True, check=True).stdout
    return re.findall(r"ADPSGD_JOIN=(\S+)", invitation)[0]


async def test_only_a_new_run_waits_for_its_nodes_and_a_stopped_node_has_its_exit_code(nodes: Nodes) -> None:
    options = ["--wait-for-nodes=2", "--cold-start-timeout=0"]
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
    options = ["--samples=200"]
    earlier = nodes.start("a", f"--listen={address}", "--stay", *options, script=trainer(), run="one")
    await earlier.says("the run is finished")

    second = nodes.start("b", seeds=[address], run="two")
    await second.says("its run is over")
    earlier.signal(signal.SIGTERM)
    assert await earlier.ended() == 0

    nodes.start("a", f"--listen={address}", run="two")
    await second.training()


async def test_a_node_with_a_token_and_other_arguments_waits_for_the_first_machines_fresh(nodes: Nodes) -> None:
    first_port, second_port = free_ports(2)
    folder, address = nodes.folder, f"127.0.0.1:{first_port}"
    of_first = ["--invite", f"--listen={address}", f"--key-file={folder / 'run.key'}", f"--output={folder / 'a'}"]
    script, other_script = [str(TRAINER)], [str(TRAINER), f"--log={folder / 'other.jsonl'}"]
    first = nodes.start("a", *of_first, "--stay", script=script)
    await first.training()
    token = {"ADPSGD_JOIN": join_token(nodes)}
    of_second = [f"--output={folder / 'b'}", f"--key-file={folder / 'run.key'}"]
    of_second.append(f"--listen=127.0.0.1:{second_port}")  # the first node's checkpoint has this address
    second = nodes.start("b", *of_second, script=script, environment=token)
    await second.training()
    await first.end_run_soon()
    assert await second.ended() == 0
    await first.says("the run is finished")

    impatient = nodes.start("b", *of_second, "--join-timeout=2", script=other_script, environment=token)
    assert await impatient.ended() == RunFinishedError.exit_code
    second = nodes.start("b", *of_second, script=other_script, environment=token)
    await second.says("its run is over")
    first.signal(signal.SIGTERM)
    await first.ended()
    nodes.start("a", *of_first, "--fresh", script=other_script)
    await second.training()
