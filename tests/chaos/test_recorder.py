"""Check that the recorder finds deltas of no exchange, and tasks that hang."""

from __future__ import annotations

import asyncio
import random

import numpy as np

from adpsgd_node.core.exchange.frame import CodecName
from adpsgd_node.daemon.config.settings import ExchangeConfig
from adpsgd_node.ids import Address, NodeId
from chaos.census import OLD_S, TaskAges
from chaos.ledger import Ledger
from chaos.recorder import Recorder, recording
from support.cutting_transport import CuttingTransport
from support.exchange_cluster import ExchangeCluster
from support.memory_net.network import MemoryNetwork
from support.virtual_clock import run_virtual

CONFIG = ExchangeConfig(chunk_bytes=4096, window=2)


def test_a_delta_of_no_exchange_is_a_defect() -> None:
    recorders: dict[NodeId, Recorder] = {}

    async def main() -> None:
        network, rng = MemoryNetwork(seed=3), random.Random(3)
        cluster = ExchangeCluster(elements=6000, chunk_bytes=4096, config=CONFIG, seed=3)
        for name in ("a", "b", "c"):
            transport = network.transport(Address(f"{name}:1"))
            await cluster.add(name, CuttingTransport(transport, rng, probability=0.4, span=12))
        await cluster.run(20, codec=CodecName.FP32)
        assert await cluster.reconcile(60.0)
        model_buffer, recorder = cluster.nodes[0].model_buffer, recorders[cluster.nodes[0].id]
        assert recorder.defects == []
        assert recorder.received_error() < 1e-4

        start, stop = model_buffer.layout.chunks[0]
        model_buffer.add_delta(0, np.ones(stop - start, np.float32))

        assert recorder.defects == ["chunk 0 of the received deltas was changed outside of any exchange"]
        assert recorder.received_error() > 1
        await cluster.close()

    with recording(lambda recorder: recorders.update({recorder.identity: recorder}), lambda _: Ledger()):
        run_virtual(main())


def test_a_task_that_only_the_end_has_cancelled_is_told_and_a_reconciling_counts_once_nothing_hurts() -> None:
    async def main() -> None:
        census, loop = TaskAges(), asyncio.get_running_loop()
        census.install(loop)
        names = ("exchange with b", "reconcile exchange 1 with b", "loop lag")
        tasks = [asyncio.create_task(asyncio.sleep(1000.0), name=name) for name in names]
        await asyncio.sleep(OLD_S + 1.0)  # until they count as hung
        assert [hung for hung in census.hung(loop) if hung.endswith("(sleep), 76 s old")] == [
            "exchange with b (sleep), 76 s old"
        ]
        begun = {task for task in census.begun_s(loop) if task.endswith("(sleep)")}
        assert begun == {"exchange with b (sleep)", "reconcile exchange 1 with b (sleep)"}
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        assert census.late() == ["exchange with b (sleep), ended 76 s old"]

    run_virtual(main())
