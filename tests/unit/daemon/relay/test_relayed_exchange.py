"""Exchanges through a relay keep the sum of all parameters, also if streams break and the relay dies."""

from __future__ import annotations

import asyncio

import pytest

from adpsgd_node.core.exchange.frame import CodecName, Outcome, Role
from adpsgd_node.daemon.config.settings import ExchangeConfig
from adpsgd_node.daemon.relay.relay_client import RelayedCalls
from adpsgd_node.net.credentials import Credentials
from adpsgd_node.net.transport import Method, StreamMethod
from support.exchange_cluster import ExchangeCluster
from support.memory_net.fault import LinkFault
from support.relay_group import Behind, RelayGroup
from support.virtual_clock import run_virtual

CHUNK_BYTES = 4096


async def start(seed: int) -> tuple[RelayGroup, ExchangeCluster]:
    """Start two nodes with models behind two relays."""
    group = RelayGroup("r", "s", seed=seed)
    await group.open()
    cluster = ExchangeCluster(
        elements=4 * CHUNK_BYTES, chunk_bytes=CHUNK_BYTES, config=ExchangeConfig(chunk_bytes=CHUNK_BYTES), seed=seed
    )
    behind = [Behind(group, name, Credentials(insecure=True)) for name in ("a", "b")]
    group.members = [*group.members, *(each.member for each in behind)]
    for each in behind:
        node = await cluster.add(each.member.name, each.transport)
        node.address = each.address
        calls = RelayedCalls(
            each.client,
            group.tasks,
            {Method.SETTLE: node.engine.reconcile},
            {StreamMethod.EXCHANGE: node.engine.converse},
            needed=lambda: True,
        )
        calls.neighbors_changed()
    await asyncio.sleep(0.1)  # until they wait
    return group, cluster


@pytest.mark.parametrize("seed", range(4))
def test_no_parameters_are_lost_when_streams_break_and_a_relay_dies(seed: int) -> None:
    async def scenario() -> None:
        group, cluster = await start(seed)
        group.network.set_fault(LinkFault(delay_max_s=0.01, stream_reset=0.01))
        crash = asyncio.get_running_loop().call_later(20.0, group.network.crash, group.members[seed % 2].address)
        await cluster.run(100, codec=CodecName.BF16, pause_s=1.0)
        assert asyncio.get_running_loop().time() > crash.when()
        group.network.set_fault(LinkFault())
        assert await cluster.reconcile(120.0), "an exchange is unsettled although both nodes live"
        outcomes = cluster.outcomes()
        assert min(outcomes[Outcome.COMPLETE], outcomes[Outcome.BROKEN]) > 3, outcomes
        assert cluster.kept(Role.INITIATOR) == cluster.kept(Role.RESPONDER)
        assert cluster.drift() <= 1e-6
        await group.close()
        await cluster.close()

    run_virtual(scenario())
