"""Over a slow link, a model of few chunks is exchanged in pieces. Real engines with their defaults, in virtual time."""

from __future__ import annotations

import asyncio
import contextlib

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from adpsgd_node.core.exchange.encoding import EIGHTH, EXACT
from adpsgd_node.core.exchange.frame import Outcome, Role
from adpsgd_node.core.exchange.pieces import spans_of
from adpsgd_node.core.tensor import Segment, TensorSpec
from adpsgd_node.daemon.config.settings import ExchangeConfig
from adpsgd_node.ids import Address
from adpsgd_node.model_buffer import Layout
from adpsgd_node.net.emulation import slowed
from support.exchange_cluster import ExchangeCluster
from support.memory_net.fault import LinkFault
from support.memory_net.network import MemoryNetwork
from support.virtual_clock import in_virtual_time

CONFIG = ExchangeConfig()
ELEMENTS = 288_000
CHUNKS, PIECES = 2, 47
SLOW, FAST = 25_000, 1e9
"""Bytes per second."""


@contextlib.asynccontextmanager
async def two_nodes(bytes_per_s: float, fault: LinkFault | None = None, *, bank: int = 0, ruined: bool = False):
    """Yield a cluster whose two models have drifted apart from the same values, and check its sum afterwards."""
    network = MemoryNetwork(seed=1)
    network.set_fault(fault or LinkFault())
    cluster = ExchangeCluster(elements=ELEMENTS, chunk_bytes=CONFIG.chunk_bytes, config=CONFIG, seed=1, bank=bank)
    one, other = [
        await cluster.add(name, slowed(network.transport(Address(f"{name}:1")), bytes_per_s=bytes_per_s))
        for name in "ab"
    ]
    other.model_buffer.live[:] = other.ledger[:] = one.model_buffer.live
    drift_apart(cluster)
    yield cluster
    assert await cluster.reconcile(600.0)
    assert cluster.kept(Role.INITIATOR) == cluster.kept(Role.RESPONDER)
    assert ruined or cluster.drift() < 1e-6  # a model with NaN has no sum
    await cluster.close()


def drift_apart(cluster: ExchangeCluster) -> None:
    for node in cluster.nodes:
        node.step(np.random.default_rng(cluster.rng.getrandbits(32)), 0.01)


async def exchange(cluster: ExchangeCluster, coding):
    one, other = cluster.nodes
    return await one.engine.initiate(other.id, other.address, coding)


def messages(cluster: ExchangeCluster) -> list[int]:
    """Return the number of chunks or pieces of each exchange."""
    return list(cluster.kept(Role.INITIATOR).values())


@given(st.integers(1, 1 << 27), st.integers(0, 1 << 22), st.sampled_from([1 << 16, 1 << 20, 1 << 24]))
def test_the_pieces_cover_each_value_once_and_none_is_a_large_part_of_the_model(weights, statistics, chunk_bytes):
    specs = [TensorSpec("weight", (weights,), "float32", Segment.PARAMETERS)]
    specs += [TensorSpec("mean", (statistics,), "float32", Segment.BUFFERS)] if statistics else []
    layout = Layout.build(specs, chunk_bytes)
    spans = spans_of(layout.chunks)
    pieces = spans[len(layout.chunks) :] or spans
    places = [(layout.chunks[chunk][0] + start, layout.chunks[chunk][0] + stop) for chunk, start, stop in pieces]
    assert [0, *(stop for _, stop in places)] == [*(start for start, _ in places), layout.elements]
    assert max(piece.elements for piece in pieces) <= max(2048, layout.elements / 24)


@in_virtual_time
async def test_the_first_exchange_is_quantized_and_keeps_both_directions_of_the_link_busy() -> None:
    async with two_nodes(SLOW) as cluster:
        report = await exchange(cluster, EIGHTH)
    assert messages(cluster) == [PIECES]
    assert report.bytes_sent < 1.3 * ELEMENTS / 2
    assert report.seconds < 1.3 * report.bytes_sent / SLOW  # virtual seconds


@in_virtual_time
async def test_most_values_are_read_shortly_before_they_are_averaged() -> None:
    async with two_nodes(SLOW) as cluster:
        one, other = cluster.nodes
        await exchange(cluster, EIGHTH)
        running = asyncio.create_task(exchange(cluster, EXACT))
        await asyncio.sleep(4 * ELEMENTS / SLOW / 2)  # half of the exchange
        one.step(np.random.default_rng(2), 0.01)
        await running
        assert 0.35 < np.mean(abs(one.view() - other.view()) < 1e-6) < 0.65, "the second half includes the step"


@in_virtual_time
async def test_on_a_fast_link_whole_chunks_are_sent() -> None:
    async with two_nodes(FAST) as cluster:
        for coding in (EIGHTH, EXACT, EXACT):
            await exchange(cluster, coding)
    assert messages(cluster) == [PIECES, CHUNKS, CHUNKS]


@in_virtual_time
async def test_pieces_cost_few_further_round_trips_on_a_long_link() -> None:
    async with two_nodes(FAST, LinkFault(delay_min_s=0.1, delay_max_s=0.1)) as cluster:
        reports = [await exchange(cluster, EIGHTH) for _ in range(12)]
    assert reports[-1].seconds < 6 * 0.2  # whole chunks would take three round trips


@pytest.mark.parametrize("own_pieces", [0, PIECES - 1])
@in_virtual_time
async def test_a_responder_that_cuts_the_model_differently_gets_whole_chunks(own_pieces: int) -> None:
    async with two_nodes(SLOW) as cluster:
        cluster.nodes[1].engine.averager.pieces = own_pieces
        assert (await exchange(cluster, EIGHTH)).outcome is Outcome.COMPLETE
    assert messages(cluster) == [CHUNKS]


@pytest.mark.parametrize("cut", [2, 20, PIECES])
@in_virtual_time
async def test_a_broken_exchange_of_pieces_keeps_the_sum(cut: int) -> None:
    async with two_nodes(SLOW, LinkFault(reset_at=cut)) as cluster:
        assert (await exchange(cluster, EIGHTH)).outcome is Outcome.BROKEN


@in_virtual_time
async def test_buffers_of_each_nodes_own_stay_out_of_the_pieces() -> None:
    async with two_nodes(SLOW, bank=20_000) as cluster:
        banks = [cluster.bank(node) for node in cluster.nodes]
        for coding in (EIGHTH, EXACT):
            await exchange(cluster, coding)
        one, other = cluster.nodes
        assert all(map(np.array_equal, banks, map(cluster.bank, cluster.nodes)))
        assert abs(one.view() - other.view())[:-20_000].max() < 1e-6
    assert min(messages(cluster)) > 24


@pytest.mark.parametrize("ruined", [0, 1], ids=["initiator", "responder"])
@in_virtual_time
async def test_a_piece_that_is_not_finite_is_reported_by_its_chunk(ruined: int) -> None:
    async with two_nodes(SLOW, ruined=True) as cluster:
        cluster.nodes[ruined].model_buffer.live[-1] = np.nan
        assert (await exchange(cluster, EIGHTH)).outcome is Outcome.PARTIAL
        assert np.isfinite(cluster.nodes[1 - ruined].view()).all()
    assert cluster.nodes[ruined].poisoned == [CHUNKS - 1]
