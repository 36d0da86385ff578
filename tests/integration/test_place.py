"""The daemon tells its trainer which share of the data is its own."""

from __future__ import annotations

import signal

from adpsgd_node.core.membership.member import MemberState
from adpsgd_node.model_buffer.header import DataParallelRank, read_place
from support.node_process import Nodes
from support.numpy_trainer import tensors


async def test_the_place_follows_who_trains(nodes: Nodes) -> None:
    first, second = await nodes.start_run("n0", "n1", options=["--chunk-bytes=65536"], script=["--steps-per-s=20"])
    await first.training()
    await second.training()
    model_buffers = [node.hold_model_buffer(tensors(64), 65536) for node in (first, second)]
    await first.until(lambda: read_place(model_buffers[0].header) == DataParallelRank(0, 2), "the place of the first")
    await second.until(lambda: read_place(model_buffers[1].header) == DataParallelRank(1, 2), "the place of the second")
    first.signal(signal.SIGTERM)
    await second.sees("n0", MemberState.LEFT)
    await second.until(
        lambda: read_place(model_buffers[1].header) == DataParallelRank(0, 1), "the place of the only one"
    )
