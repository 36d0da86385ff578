"""Of a chunk that neither node changes, exchanges send only a checksum. Real engines, in virtual time."""

from __future__ import annotations

import contextlib
import math

import numpy as np
import pytest

from adpsgd_node.core.exchange.encoding import EXACT, HALF, QUARTER
from adpsgd_node.core.exchange.frame import Outcome
from adpsgd_node.daemon.config.settings import ExchangeConfig
from adpsgd_node.ids import Address
from support.exchange_cluster import ExchangeCluster
from support.memory_net.network import MemoryNetwork
from support.virtual_clock import in_virtual_time

CHUNKS, CHUNK = 16, 1 << 15


@contextlib.asynccontextmanager
async def equal_nodes():
    network = MemoryNetwork(seed=1)
    cluster = ExchangeCluster(elements=CHUNKS * CHUNK, chunk_bytes=4 * CHUNK, config=ExchangeConfig(), seed=1)
    one, other = [await cluster.add(name, network.transport(Address(f"{name}:1"))) for name in "ab"]
    other.model_buffer.live[:] = other.ledger[:] = one.model_buffer.live
    yield one, other
    assert await cluster.reconcile(60.0)
    assert cluster.drift() < 1e-6
    await cluster.close()


def train(node, chunks) -> None:
    for chunk in chunks:
        node.model_buffer.live[chunk * CHUNK] += 0.5
        node.ledger[chunk * CHUNK] += 0.5


async def exchange(one, other, coding):
    await one.engine.initiate(other.id, other.address, coding)
    assert one.reports[-1].outcome is Outcome.COMPLETE
    return one.reports[-1]


@pytest.mark.parametrize("coding", [EXACT, HALF, QUARTER], ids=str)
@in_virtual_time
async def test_idle_chunks_are_neither_sent_nor_written(coding) -> None:
    async with equal_nodes() as (one, other):
        train(one, [3])
        first = await exchange(one, other, coding)
        train(one, [3])
        versions = other.model_buffer.version.copy()
        second = await exchange(one, other, coding)
        assert second.bytes_sent < 1.1 * first.bytes_sent / CHUNKS
        assert np.flatnonzero(other.model_buffer.version != versions).tolist() == [3]
        assert second.distance > 0


@pytest.mark.parametrize("changed", [0, 1], ids=["initiator", "responder"])
@in_virtual_time
async def test_an_idle_chunk_that_changes_is_averaged_by_the_next_exchange(changed: int) -> None:
    async with equal_nodes() as nodes:
        train(nodes[0], [3])
        await exchange(*nodes, EXACT)
        train(nodes[changed], [7])
        await exchange(*nodes, EXACT)
        assert [node.reports[-1].distance_after for node in nodes] == [math.inf] * 2, "no final averaging may end here"
        await exchange(*nodes, EXACT)
        np.testing.assert_allclose(nodes[0].view(), nodes[1].view(), atol=1e-6)


@in_virtual_time
async def test_models_that_are_equal_before_their_first_step_miss_no_exchange() -> None:
    async with equal_nodes() as (one, other):
        await exchange(one, other, EXACT)
        train(one, range(CHUNKS))
        await exchange(one, other, EXACT)
        np.testing.assert_allclose(one.view(), other.view(), atol=1e-6)
