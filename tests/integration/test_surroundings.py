"""Nodes train where names are as long as they may be and few files may be open."""

from __future__ import annotations

import asyncio
import os
import sys

import pytest

from adpsgd_cli.doctor.machine import OWN_DESCRIPTORS
from adpsgd_node.ids import MAX_NAME_LENGTH
from support.node_process import NodeProcess, Nodes

pytestmark = pytest.mark.extended

DESCRIPTORS = 256
RUN = "r" * MAX_NAME_LENGTH
LIMITED = (
    "-c",
    f"import resource, runpy; resource.setrlimit(resource.RLIMIT_NOFILE, ({DESCRIPTORS}, {DESCRIPTORS})); "
    "runpy.run_module('adpsgd_cli', run_name='__main__')",
)
"""What Python runs, as after `ulimit -n 256`."""


def longest_name(beginning: str) -> str:
    return beginning.ljust(MAX_NAME_LENGTH, "x")


async def command(node: NodeProcess, *arguments: str) -> str:
    """Run `adpsgd-node` beside a node; returns what it prints."""
    environment = {**os.environ, "XDG_RUNTIME_DIR": str(node.runtime)}
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "adpsgd_cli", *arguments, env=environment, stdout=asyncio.subprocess.PIPE
    )
    printed, _ = await process.communicate()
    assert process.returncode == 0
    return printed.decode()


async def test_nodes_with_the_longest_names_and_few_descriptors_train_together(nodes: Nodes) -> None:
    first = nodes.start(longest_name("a"), "--epochs=1000", run=RUN, program=LIMITED)
    seed = (await first.up()).self_member.address
    second = nodes.start(longest_name("b"), "--epochs=1000", run=RUN, program=LIMITED, seeds=[seed])
    for node in (first, second):
        await node.wait_for(lambda status: status.exchanges_initiated + status.exchanges_responded, "an exchange")
        # The rest of what may be open is for peers: so the doctor reckons.
        assert len(os.listdir(f"/proc/{node.pid}/fd")) <= OWN_DESCRIPTORS
    assert second.name in await command(first, "status", "--node", first.name, "--run", RUN, "--json")
