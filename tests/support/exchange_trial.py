"""Run the daemon's exchanges under faults in virtual time, and measure how far the sum of all parameters drifts."""

from __future__ import annotations

import asyncio

import numpy as np

from adpsgd_node.core.exchange.encoding import EXACT
from adpsgd_node.core.exchange.frame import CodecName, Outcome, Role
from adpsgd_node.daemon.config.settings import ExchangeConfig
from adpsgd_node.ids import Address
from support.exchange_cluster import ClusterNode, ExchangeCluster
from support.memory_net.fault import LinkFault
from support.memory_net.network import MemoryNetwork

__all__ = ["CHUNK_BYTES", "RECONCILE_TIMEOUT_S", "cut_off_run", "faulty_run", "overtaken_run"]

CHUNK_BYTES = 4096
RECONCILE_TIMEOUT_S = 600.0
"""Limit for reconciling all exchanges, in virtual seconds."""


async def faulty_run(
    *,
    seed: int,
    nodes: int,
    chunks: int,
    window: int,
    codec: CodecName,
    bits: int = 0,
    exchanges: int,
    fault: LinkFault,
    clip: float = 0.0,
    fraction: float = 1.0,
    swell: bool = False,
) -> tuple[float, ExchangeCluster]:
    """Run steps and exchanges while streams break and calls are lost, then reconcile all. Returns the drift."""
    network = MemoryNetwork(seed)
    cluster = ExchangeCluster(
        elements=chunks * CHUNK_BYTES // 4 - 5,
        chunk_bytes=CHUNK_BYTES,
        config=ExchangeConfig(window=window, chunk_bytes=CHUNK_BYTES, clip_exchange=clip),
        seed=seed,
    )
    for number in range(nodes):
        await cluster.add(f"n{number}", network.transport(Address(f"n{number}:1")))
    network.set_fault(fault)
    cluster.fraction = fraction
    await cluster.run(exchanges, codec=codec, bits=bits)
    if swell:
        cluster.nodes[0].swell(100.0)
        await cluster.run(exchanges, codec=codec, bits=bits)
    network.set_fault(LinkFault())
    reconciled = await cluster.reconcile(RECONCILE_TIMEOUT_S)
    assert reconciled, "an exchange is unsettled although every node lives and the network is whole"
    assert all(len(node.engine.journal) == 0 for node in cluster.nodes)
    drift = cluster.drift()
    assert cluster.kept(Role.INITIATOR) == cluster.kept(Role.RESPONDER), "the two sides of an exchange count alike"
    await cluster.close()
    return drift, cluster


async def overtaken_run(seed: int) -> float:
    """Run exchanges whose `Reconcile` arrives while some of their chunks are still in flight. Returns the drift."""
    network, cluster, one, two = await _pair(seed)
    network.set_fault(fault := LinkFault(delay_min_s=0.0, delay_max_s=2.0))
    for number in range(12):
        if number == 8:
            # A peer that has accepted at once is sent chunks together with `Open`, which `Reconcile` may overtake, too.
            network.set_fault(LinkFault())
            await one.engine.initiate(two.id, two.address, EXACT)
            network.set_fault(fault)
            assert await one.engine._changed.until(lambda: not one.engine._engine.unreconciled, RECONCILE_TIMEOUT_S)
            one.step(np.random.default_rng(seed), 1.0)
        exchange = asyncio.create_task(one.engine.initiate(two.id, two.address, EXACT))
        # until a random moment of the exchange, or until just after its start
        await asyncio.sleep(cluster.rng.uniform(0.5, 6.0) if number < 8 else 0.01)
        one.engine.peer_dead(two.id)  # breaks only the initiator's end
        await exchange
        assert await one.engine._changed.until(lambda: not one.engine._engine.unreconciled, RECONCILE_TIMEOUT_S)
    return await _drift(cluster)


async def cut_off_run(seed: int) -> float:
    """Run an exchange whose initiator lists the responder as dead for a while. Returns the drift."""
    network, cluster, one, two = await _pair(seed)
    network.set_fault(LinkFault(delay_min_s=0.1, delay_max_s=0.1))
    exchange = asyncio.create_task(one.engine.initiate(two.id, two.address, EXACT))
    await asyncio.sleep(cluster.rng.uniform(0.3, 0.7))  # until the middle of the exchange
    cluster.gone.add(two.id)
    one.engine.peer_dead(two.id)
    assert (await exchange).outcome is Outcome.BROKEN
    await asyncio.sleep(30.0)  # the responder was only frozen
    cluster.gone.clear()
    return await _drift(cluster)


async def _pair(seed: int) -> tuple[MemoryNetwork, ExchangeCluster, ClusterNode, ClusterNode]:
    network = MemoryNetwork(seed)
    config = ExchangeConfig(chunk_bytes=CHUNK_BYTES, window=5)  # small, so that there is a middle of an exchange
    cluster = ExchangeCluster(elements=CHUNK_BYTES * 4, chunk_bytes=CHUNK_BYTES, config=config, seed=seed)
    one, two = [await cluster.add(name, network.transport(Address(f"{name}:1"))) for name in ("one", "two")]
    return network, cluster, one, two


async def _drift(cluster: ExchangeCluster) -> float:
    assert await cluster.reconcile(RECONCILE_TIMEOUT_S), "an exchange is unsettled although both nodes live"
    drift = cluster.drift()
    await cluster.close()
    return drift
