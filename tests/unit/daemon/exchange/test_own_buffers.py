"""Buffers that are each node's own stay as they are, while all else of the model buffer is averaged."""

from __future__ import annotations

import numpy as np
import pytest

from adpsgd_node.core.exchange.encoding import Encoding
from adpsgd_node.core.exchange.frame import CodecName
from adpsgd_node.daemon.config.settings import ExchangeConfig
from adpsgd_node.ids import Address
from support.exchange_cluster import ExchangeCluster
from support.memory_net.network import MemoryNetwork
from support.virtual_clock import run_virtual

CHUNK_BYTES = 4096
BANK = 700
"""Shares a chunk with running statistics, and has one of its own."""


@pytest.mark.parametrize(
    "coding", [Encoding(CodecName.FP32), Encoding(CodecName.BF16), Encoding(CodecName.FP32, 8)], ids=str
)
@pytest.mark.parametrize("earlier", [(), ("two",), ("one", "two")])
def test_both_sides_leave_them_out_unless_one_is_of_an_earlier_release(
    coding: Encoding, earlier: tuple[str, ...]
) -> None:
    async def scenario() -> None:
        network, config = MemoryNetwork(1), ExchangeConfig(chunk_bytes=CHUNK_BYTES)
        cluster = ExchangeCluster(elements=2000, chunk_bytes=CHUNK_BYTES, config=config, seed=1, bank=BANK)
        one, two = [
            await cluster.add(name, network.transport(Address(f"{name}:1")), averages_all=name in earlier)
            for name in ("one", "two")
        ]
        first, second = cluster.bank(one), cluster.bank(two)
        for _ in range(6):
            await one.engine.initiate(two.id, two.address, coding)
            await two.engine.initiate(one.id, one.address, coding)
        bank = [cluster.bank(node) for node in (one, two)]
        if earlier:
            assert np.allclose(bank[0], bank[1], atol=0.05)
        else:
            assert np.array_equal(bank[0], first)
            assert np.array_equal(bank[1], second)
            assert one.reports[-1].distance < 0.02, "it counts only what is averaged"
        rest = 2000 + BANK
        assert np.allclose(one.view()[:rest], two.view()[:rest], atol=0.05)
        assert cluster.drift() < 1e-6
        await cluster.close()

    run_virtual(scenario())
