"""Run nodes with real exchanges and stepping trainers in one process, and average their models meanwhile."""

from __future__ import annotations

import asyncio
import random
from dataclasses import dataclass, field, replace
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from adpsgd_node.core.exchange.encoding import EXACT
from adpsgd_node.core.membership.member import Member, MemberState, Phase
from adpsgd_node.core.relay import call_address
from adpsgd_node.core.run.progress import ProgressCounter
from adpsgd_node.daemon.checkpoint.checkpoint_writer import ModelContext
from adpsgd_node.daemon.config.settings import ExchangeConfig
from adpsgd_node.daemon.export.export import Export, ExportContext
from adpsgd_node.daemon.export.snapshot_server import ExchangePause, SnapshotServer
from adpsgd_node.daemon.runtime.task import Watch
from adpsgd_node.daemon.training import TrainerView
from adpsgd_node.ids import Address, NodeId, RunId
from adpsgd_node.net.transport import StreamHandler, StreamMethod
from support.exchange_cluster import ClusterNode, ExchangeCluster
from support.memory_net.network import MemoryNetwork

__all__ = ["ExportGroup", "ExportingNode"]

CHUNK_BYTES = 4096
ELEMENTS = 20 * CHUNK_BYTES // 4 - 5
RUN = RunId("test")
PAUSE_S = 0.002
"""Seconds between two steps, and between two exchanges."""


@dataclass(eq=False)
class ExportingNode:
    """One node, with a trainer that pauses on request."""

    node: ClusterNode
    member: Member
    subject: ModelContext
    standstill: ExchangePause
    around: ExportContext
    rng: np.random.Generator
    hangs: bool = False
    """Whether its script makes no step, and so does not notice a request to pause."""
    ledgers: list[NDArray[np.float64]] = field(default_factory=list)
    """Its initial parameters plus its own updates, at each pause."""

    async def train(self) -> None:
        header, served = self.node.model_buffer.header, 0
        while True:
            while self.hangs:
                await asyncio.sleep(PAUSE_S)  # until the next check
            if header.pause and header.pause != served:
                served = header.paused = header.pause
                self.ledgers.append(self.node.ledger.copy())
                self.subject.watch.notify()
                while header.pause == served:
                    await asyncio.sleep(PAUSE_S)  # until the next check
                header.paused = 0
            self.node.step(self.rng, 0.1)
            await asyncio.sleep(PAUSE_S * self.rng.random())  # steps take different times


class ExportGroup:
    """The nodes of one test; they train and exchange from `start` until `close`."""

    def __init__(self, folder: Path) -> None:
        self.network = MemoryNetwork(1)
        self.nodes: list[ExportingNode] = []
        self._folder = folder
        config = ExchangeConfig(chunk_bytes=CHUNK_BYTES)
        self._cluster = ExchangeCluster(elements=ELEMENTS, chunk_bytes=CHUNK_BYTES, config=config, seed=1)
        self._rng = random.Random(1)
        self._running: list[asyncio.Task[None]] = []

    async def add(self, name: str, *, serve: StreamHandler | None = None, outbound_only: bool = False) -> ExportingNode:
        """Start a node.

        serve: answers requests for its model, instead of the real handler.
        An outbound-only node answers only at the address of relayed calls.
        """
        node = await self._cluster.add(name, self.network.transport(Address(f"{name}:1")))
        member = Member(node.id, Address(f"{name}:2"), 0, MemberState.ALIVE, Phase.TRAINING, outbound_only)
        training = TrainerView(CHUNK_BYTES)
        training.model_buffer, training.has_model = node.model_buffer, True
        exporting: ExportingNode
        subject = ModelContext(
            identity=lambda: node.id,
            run_id=RUN,
            training=training,
            progress=lambda: ProgressCounter(),
            why_unusable=lambda: "",
            peers=lambda: [each.member for each in self.nodes if each.member.live and each is not exporting],
            attached=lambda: True,
            watch=Watch(),
        )
        exchange_pause = ExchangePause(subject, lambda: node.engine, lambda: None)
        output = self._folder / name
        output.mkdir()
        transport = self.network.transport(call_address(member))
        context = ExportContext(
            model_context=subject,
            exchange_pause=exchange_pause,
            transport=transport,
            members=lambda: [each.member for each in self.nodes],
            quarantine_of=lambda _: "",
            output=output,
            trainer_folder=lambda: output,
        )

        async def afford(count: int) -> None:
            del count

        server = SnapshotServer(RUN, lambda: node.model_buffer, exchange_pause, self._is_member, afford)
        handler = serve or server.serve
        await transport.serve({}, {StreamMethod.SNAPSHOT: handler})
        seed = len(self.nodes)
        exporting = ExportingNode(node, member, subject, exchange_pause, context, np.random.default_rng(seed))
        self.nodes.append(exporting)
        return exporting

    def _is_member(self, identity: NodeId) -> bool:
        return any(each.node.id == identity and each.member.live for each in self.nodes)

    def start(self) -> None:
        for each in self.nodes:
            self._running.append(asyncio.create_task(each.train()))
            self._running.append(asyncio.create_task(self._exchange(each)))

    def die(self, node: ExportingNode) -> None:
        """Mark a node as dead on all nodes."""
        node.member = replace(node.member, state=MemberState.DEAD)
        self._cluster.gone.add(node.node.id)
        for each in self.nodes:
            each.node.engine.peer_over(node.node.id)
            each.subject.watch.notify()

    def export(self, node: ExportingNode) -> Export:
        return Export(node.around)

    async def close(self) -> None:
        for task in self._running:
            task.cancel()
        await asyncio.gather(*self._running, return_exceptions=True)
        await self._cluster.close()

    async def _exchange(self, each: ExportingNode) -> None:
        """Exchange with random peers all the time, except while the node is paused."""
        engine = each.node.engine
        while True:
            await each.standstill.wait_until_resumed()
            peers = [peer.node for peer in self.nodes if peer is not each and peer.member.live]
            peer = self._rng.choice(peers)
            if engine.may_exchange_with(peer.id):
                await engine.initiate(peer.id, peer.address, EXACT)
            await asyncio.sleep(PAUSE_S * self._rng.random())  # so that the nodes do not act in step
