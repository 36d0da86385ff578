"""What exchanges cost over a slow link: the first ones, and those at the end. Real engines, in virtual time."""

from __future__ import annotations

import asyncio

import numpy as np

from adpsgd_node.core.exchange.encoding import EIGHTH, FINAL_PASSES
from adpsgd_node.core.exchange.frame import Outcome
from adpsgd_node.daemon.config.settings import ExchangeConfig
from adpsgd_node.ids import Address
from adpsgd_node.net.emulation import slowed
from support.exchange_cluster import ExchangeCluster
from support.memory_net.network import MemoryNetwork
from support.virtual_clock import in_virtual_time

ELEMENTS, CHUNK_BYTES = 1 << 19, 16 << 10
INT4_BYTES = ELEMENTS // 2


class Pair:
    """Two nodes that begin with the same model, on links of 100 kbit/s."""

    async def __aenter__(self) -> Pair:
        config, network = ExchangeConfig(chunk_bytes=CHUNK_BYTES, window=2), MemoryNetwork(seed=1)
        self._cluster = ExchangeCluster(elements=ELEMENTS, chunk_bytes=CHUNK_BYTES, config=config, seed=1)
        self._values = np.random.default_rng(1)
        for name in "ab":
            await self._cluster.add(name, slowed(network.transport(Address(f"{name}:1")), bytes_per_s=12_500))
        self.one, self.other = self._cluster.nodes
        self.other.model_buffer.live[:] = self.other.ledger[:] = self.one.model_buffer.live
        return self

    async def __aexit__(self, *_) -> None:
        assert self._cluster.drift() < 1e-6
        await self._cluster.close()

    def drift_apart(self, scale: float) -> None:
        for node in self._cluster.nodes:
            node.step(self._values, scale)

    async def exchange(self, coding) -> tuple[float, float]:
        """Return the part of the distance that an exchange leaves, and its bytes relative to a model in int4."""
        before = np.linalg.norm(self.one.view() - self.other.view())
        report = await self.one.engine.initiate(self.other.id, self.other.address, coding)
        assert report.outcome is Outcome.COMPLETE, report.cause
        return np.linalg.norm(self.one.view() - self.other.view()) / before, report.bytes_sent / INT4_BYTES


@in_virtual_time
async def test_the_first_exchange_meets_its_deadlines_and_is_quantized() -> None:
    async with Pair() as pair:
        pair.drift_apart(0.01)
        left, size = await pair.exchange(EIGHTH)
        assert left < 0.8
        assert size < 1.2


@in_virtual_time
async def test_the_codes_follow_a_distance_that_has_grown_tenfold() -> None:
    async with Pair() as pair:
        for scale in (0.001, 0.01, 0.1):
            pair.drift_apart(scale)
            left, size = await pair.exchange(EIGHTH)
            assert left < 0.8
            assert size < 1.2


@in_virtual_time
async def test_two_final_passes_leave_a_500th_of_the_distance_for_half_the_bytes_of_fp32() -> None:
    async with Pair() as pair:
        pair.drift_apart(0.01)
        await pair.exchange(EIGHTH)
        pair.drift_apart(0.01)
        (first, first_size), (second, second_size) = [await pair.exchange(coding) for coding in FINAL_PASSES]
        assert first * second < 1 / 500
        assert first_size + second_size < 4.2
        assert not any(report.exact for report in pair.other.reports)


@in_virtual_time
async def test_two_nodes_that_call_each_other_at_once_average_their_models_and_do_not_swap_them() -> None:
    async with Pair() as pair:
        pair.drift_apart(0.01)
        one, other = pair.one, pair.other
        before = np.linalg.norm(one.view() - other.view())
        for _ in range(3):
            await asyncio.gather(
                one.engine.initiate(other.id, other.address, EIGHTH), other.engine.initiate(one.id, one.address, EIGHTH)
            )
        assert np.linalg.norm(one.view() - other.view()) < 0.5 * before


@in_virtual_time
async def test_a_node_does_not_call_a_peer_whose_slow_exchange_it_answers() -> None:
    async with Pair() as pair:
        pair.drift_apart(0.01)
        one, other = pair.one, pair.other
        running = asyncio.create_task(other.engine.initiate(one.id, one.address, EIGHTH))
        await asyncio.sleep(1.0)  # until its first chunks are under way
        report = await one.engine.initiate(other.id, other.address, EIGHTH)
        assert (report.outcome, report.bytes_sent) == (Outcome.DECLINED, 0)
        assert (await running).outcome is Outcome.COMPLETE
