"""What comparing two models costs the event loop and the link, and how long a node waits for the answer."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Mapping
from dataclasses import dataclass

from adpsgd_node.daemon.config.settings import MIN_DONOR_BYTES_PER_S, ExchangeConfig
from adpsgd_node.daemon.exchange.comparison import Comparison, Finding
from adpsgd_node.daemon.exchange.throttle import UNLIMITED, Throttle
from adpsgd_node.daemon.runtime.upload_limit import UploadLimit
from adpsgd_node.errors import DeadlineError
from adpsgd_node.ids import Address, RunId
from adpsgd_node.net.transport import Method, StreamHandler, StreamMethod, UnaryHandler
from support.exchange_cluster import ClusterNode, ExchangeCluster
from support.memory_net.network import LinkFault, MemoryNetwork
from support.memory_net.transport import MemoryTransport
from support.virtual_clock import in_virtual_time

CHUNK_BYTES = 256
CHUNKS = 1000
STAGE = 3
SKETCH_BYTES = 64 * 4 * CHUNKS


class SlowUplink(MemoryTransport):
    """Sends the requests of one node one after another, at `bytes_per_s`."""

    def __init__(self, network: MemoryNetwork, address: Address, bytes_per_s: float) -> None:
        super().__init__(network, address)
        self._bytes_per_s = bytes_per_s
        self._link = asyncio.Lock()
        self.comparison: Comparison | None = None

    async def serve(
        self, unary: Mapping[Method, UnaryHandler], streams: Mapping[StreamMethod, StreamHandler]
    ) -> Address:
        return await super().serve({**unary, Method.COMPARE: self._answer}, streams)

    async def _answer(self, request: bytes) -> bytes:
        assert self.comparison is not None
        return await self.comparison.answer(request)

    async def call(self, peer: Address, method: Method, request: bytes, *, timeout_s: float) -> bytes:
        try:
            async with asyncio.timeout(timeout_s):
                async with self._link:
                    await asyncio.sleep(len(request) / self._bytes_per_s)
                return await super().call(peer, method, request, timeout_s=timeout_s)
        except TimeoutError:
            raise DeadlineError("no answer in time") from None


@dataclass
class Group:
    """Nodes with equal models that make no steps."""

    cluster: ExchangeCluster
    comparisons: list[Comparison]

    @property
    def others(self) -> list[ClusterNode]:
        return self.cluster.nodes[1:]

    async def compare(self) -> list[Finding | None]:
        """Compare the first node's model with those of all others in turn."""
        return [await self.comparisons[0].with_peer(node.id, node.address) for node in self.others]


async def group(
    count: int, *, network: MemoryNetwork | None = None, bytes_per_s: float = math.inf, throttle: Throttle = UNLIMITED
) -> Group:
    network = network or MemoryNetwork(1)
    config = ExchangeConfig(chunk_bytes=4096)
    cluster = ExchangeCluster(elements=CHUNKS * CHUNK_BYTES // 4, chunk_bytes=CHUNK_BYTES, config=config, seed=1)
    comparisons = []
    for place in range(count):
        uplink = SlowUplink(network, Address(f"n{place}:1"), bytes_per_s)
        node = await cluster.add(f"n{place}", uplink)
        node.model_buffer.live[:] = cluster.nodes[0].model_buffer.live
        uplink.comparison = Comparison(
            node.id,
            RunId("test"),
            uplink,
            node.engine,
            throttle,
            resting=lambda: True,
            stage=lambda: STAGE,
            compared=lambda *_: None,
        )
        comparisons.append(uplink.comparison)
    return Group(cluster, comparisons)


@in_virtual_time
async def test_large_sketches_have_the_time_that_they_need_on_a_slow_link() -> None:
    nodes = await group(8, bytes_per_s=MIN_DONOR_BYTES_PER_S)
    assert await nodes.compare() == [Finding(0.0, STAGE)] * 7
    await nodes.cluster.close()


@in_virtual_time
async def test_a_lost_answer_is_no_refusal_to_compare() -> None:
    network = MemoryNetwork(1)
    nodes = await group(2, network=network)
    network.set_fault(LinkFault(call_loss=1.0))
    assert await nodes.compare() == [None]
    await nodes.cluster.close()


@in_virtual_time
async def test_the_event_loop_runs_other_tasks_between_the_chunks_of_a_sketch() -> None:
    nodes, turns = await group(2), 0

    async def count() -> None:
        nonlocal turns
        while True:
            await asyncio.sleep(0)
            turns += 1

    counting = asyncio.create_task(count())
    await nodes.compare()
    counting.cancel()
    assert turns >= 2 * CHUNKS, "both nodes make a sketch"
    await nodes.cluster.close()


@in_virtual_time
async def test_sketches_keep_to_the_bandwidth_limit() -> None:
    limit = UploadLimit(SKETCH_BYTES / 10)
    nodes = await group(2, throttle=Throttle(upload_limit=limit))
    before = asyncio.get_running_loop().time()
    assert await nodes.compare() == [Finding(0.0, STAGE)]
    assert asyncio.get_running_loop().time() - before >= 19.0, "both nodes send a sketch under one limit"
    await nodes.cluster.close()
