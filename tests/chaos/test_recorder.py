"""Check that the recorder attributes every delta to its exchange, reports others, and finds tasks that hang."""

from __future__ import annotations

import asyncio
import random

import numpy as np
from torch import nn

from adpsgd_node.core.exchange.frame import CodecName
from adpsgd_node.daemon.config.settings import ExchangeConfig
from adpsgd_node.ids import Address, NodeId
from chaos.census import OLD_S, TaskAges
from chaos.ledger import Ledger, pair_drift
from chaos.recorder import Recorder, _Recording, recording
from support.cutting_transport import CuttingTransport
from support.exchange_cluster import ExchangeCluster
from support.memory_net.network import MemoryNetwork
from support.replicas import bind
from support.virtual_clock import run_virtual

CONFIG = ExchangeConfig(chunk_bytes=4096, window=2)


async def exchanging(recorders: dict[NodeId, Recorder]) -> ExchangeCluster:
    """Run exchanges of three nodes over streams that break, until all are reconciled."""
    network, rng = MemoryNetwork(seed=3), random.Random(3)
    cluster = ExchangeCluster(elements=6000, chunk_bytes=4096, config=CONFIG, seed=3)
    for name in ("a", "b", "c"):
        transport = network.transport(Address(f"{name}:1"))
        await cluster.add(name, CuttingTransport(transport, rng, probability=0.4, span=12))
    await cluster.run(20, codec=CodecName.FP32)
    assert await cluster.reconcile(60.0)
    return cluster


def test_every_delta_of_exchanges_that_break_is_attributed_and_cancels() -> None:
    recorders: dict[NodeId, Recorder] = {}

    async def main() -> None:
        cluster = await exchanging(recorders)
        ledgers = {identity: recorder.ledger for identity, recorder in recorders.items()}
        assert sum(len(ledger.taken) for ledger in ledgers.values()) == 6
        assert all(np.linalg.norm(sums) > 0.1 for ledger in ledgers.values() for sums in ledger.taken.values())
        assert pair_drift(ledgers, 1.0)[0] < 1e-9
        for recorder in recorders.values():
            assert recorder.defects == []
            assert recorder.unreconciled() == []
            assert recorder.ledger.unattributed() < 1e-9
            assert recorder.received_error() < 1e-4
            assert recorder.reconciled["settled"] + recorder.reconciled["unknown"] > 0
        await cluster.close()

    with recording(lambda recorder: recorders.update({recorder.identity: recorder}), lambda _: Ledger()):
        run_virtual(main())


def test_a_delta_of_no_exchange_is_a_defect() -> None:
    recorders: dict[NodeId, Recorder] = {}

    async def main() -> None:
        cluster = await exchanging(recorders)
        model_buffer = cluster.nodes[0].model_buffer
        start, stop = model_buffer.layout.chunks[0]
        model_buffer.add_delta(0, np.ones(stop - start, np.float32))
        recorder = recorders[cluster.nodes[0].id]
        assert recorder.defects == ["chunk 0 of the received deltas was changed outside of any exchange"]
        assert recorder.received_error() > 1
        await cluster.close()

    with recording(lambda recorder: recorders.update({recorder.identity: recorder}), lambda _: Ledger()):
        run_virtual(main())


def test_the_sum_of_deltas_is_still_compared_after_a_rebase() -> None:
    recorders: dict[NodeId, Recorder] = {}

    async def main() -> None:
        cluster = await exchanging(recorders)
        model_buffer, recorder = cluster.nodes[0].model_buffer, recorders[cluster.nodes[0].id]
        for _ in range(3):  # the third one clears the half of `received` that the first had filled
            assert all(model_buffer.rebase(chunk) for chunk in range(len(model_buffer.layout.chunks)))
            cluster.nodes[0].apply_deltas.apply_deltas()
        assert not np.any(model_buffer.received_buffers[0])
        assert recorder.received_error() < 1e-4
        await cluster.close()

    with recording(lambda recorder: recorders.update({recorder.identity: recorder}), lambda _: Ledger()):
        run_virtual(main())


def test_what_a_trainer_gets_in_slots_is_compared_too() -> None:
    bound, recorder = bind(nn.Linear(8, 8), "staged"), Recorder(NodeId("a", 1), Ledger())
    recorder.use(bound.model_buffer)
    installed = _Recording(lambda _: None, lambda _: Ledger())
    installed._recorders[id(bound.model_buffer)] = recorder
    installed._peer = NodeId("b", 1)
    with installed.patched():
        bound.model_buffer.header.receiving = 1
        for _ in range(5):
            bound.add("weight", 1.0)
            bound.round()
            assert recorder.received_error() < 1e-4
    assert recorder.ledger.received is not None
    assert np.linalg.norm(recorder.ledger.received) == 5 * 8
    assert np.linalg.norm(bound.model_buffer.received) < 5 * 8, "the trainer has got some"
    bound.model_buffer.received[0] += 1
    assert recorder.received_error() == 1


def test_an_old_task_hangs_unless_it_is_meant_to_last() -> None:
    async def main() -> None:
        census, loop = TaskAges(), asyncio.get_running_loop()
        census.install(loop)
        tasks = [
            loop.create_task(asyncio.sleep(10 * OLD_S), name=name)
            for name in ("exchange with b", "reconcile exchange 3 with b#1", "supervise")
        ]
        await asyncio.sleep(OLD_S - 1)  # until the tasks almost count as hung
        assert not [hung for hung in census.hung(loop) if "exchange" in hung]
        await asyncio.sleep(2)  # until they do
        (hung,) = [hung for hung in census.hung(loop) if not hung.startswith("Task-")]
        assert hung.startswith("exchange with b (sleep), ")
        for task in tasks:
            task.cancel()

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
