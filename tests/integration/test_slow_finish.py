"""Models agree at the end of a run however slow the links are: time limits are for standing still."""

from __future__ import annotations

import asyncio

import pytest

from adpsgd_node.checkpoint.model_file import read_tensors
from support.node_process import POLL_EVERY_S, NodeProcess, Nodes, relative_distance

TOLERANCE = 1e-3
ELEMENTS = 200_000
"""0.8 MB: one exchange takes more than 12 s at 1 Mbit/s, and it takes several to agree."""
OPTIONS = ("--finish-timeout=6", "--emulate-link-mbps=1", "--chunk-bytes=32768", "--checkpoint-interval=0")


async def ended(node: NodeProcess) -> int:
    """Wait for a node's end, for longer than other tests do."""
    async with asyncio.timeout(240):
        while (code := node.process.poll()) is None:
            await asyncio.sleep(POLL_EVERY_S)  # between two looks
    return code


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.campaign
async def test_nodes_behind_slow_links_write_one_model(nodes: Nodes) -> None:
    script = [f"--dim={ELEMENTS}", "--lr=1e-7", "--drift=0.1", "--max-steps=30", "--steps-per-s=5"]
    group = await nodes.start_together("n0", "n1", options=OPTIONS, scripts={"n0": script, "n1": script})
    for node in group:
        assert await ended(node) == 0, node.text()
        assert "final models" not in node.text(), node.text()
    first, second = (read_tensors(node.model)["weight"] for node in group)
    assert relative_distance(first, second) <= TOLERANCE
