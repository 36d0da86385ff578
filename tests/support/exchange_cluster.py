"""Run exchange engines with real model buffers and stepping trainers over any transport, and check their sum.

The ledger is what the sum of all nodes' parameters must be: the initial values plus every local update. Exchanges must
not change it.
"""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field

import numpy as np
from numpy.typing import NDArray

from adpsgd_node.core.exchange.encoding import Encoding
from adpsgd_node.core.exchange.frame import CodecName, Outcome, ReconcileEnd, Role
from adpsgd_node.core.exchange.journal import ExchangeKey
from adpsgd_node.core.exchange.quarantine import QuarantineStart
from adpsgd_node.core.tensor import Segment, TensorSpec
from adpsgd_node.daemon.config.settings import ExchangeConfig
from adpsgd_node.daemon.exchange.exchange_io import ExchangeContext, ExchangeIO
from adpsgd_node.daemon.exchange.exchange_report import ExchangeReport
from adpsgd_node.daemon.exchange.throttle import UNLIMITED, Throttle
from adpsgd_node.daemon.runtime.task import Tasks
from adpsgd_node.ids import Address, NodeId, RunId
from adpsgd_node.model_buffer import DeltaApplier, Layout, SharedModelBuffer
from adpsgd_node.net.transport import Method, StreamMethod, Transport
from support.exact_view import exact_view

__all__ = ["ClusterNode", "ExchangeCluster"]

Vector = NDArray[np.float64]


@dataclass
class ClusterNode:
    """One node: engine, model buffer, and a trainer that steps in the event loop."""

    id: NodeId
    address: Address
    transport: Transport
    engine: ExchangeIO
    model_buffer: SharedModelBuffer
    apply_deltas: DeltaApplier
    ledger: Vector
    reports: list[ExchangeReport] = field(default_factory=list)
    reconciled: Counter[ReconcileEnd] = field(default_factory=Counter)
    poisoned: list[int] = field(default_factory=list)
    kept: dict[tuple[Role, ExchangeKey], int] = field(default_factory=dict)
    """Number of chunks of each exchange that are applied here for good; known once the exchange is reconciled."""
    sentences: list[QuarantineStart] = field(default_factory=list)

    def view(self) -> Vector:
        """Return the node's current parameters: float64 [elements]."""
        return exact_view(self.model_buffer)

    def step(self, rng: np.random.Generator, scale: float) -> None:
        """Apply the averages that arrived, then one local update, as a trainer does."""
        self.apply_deltas.apply_deltas()
        before = self.model_buffer.live.astype(np.float64)
        self.model_buffer.live += (scale * rng.standard_normal(len(self.model_buffer.live))).astype(np.float32)
        self.ledger += self.model_buffer.live.astype(np.float64) - before
        self.model_buffer.header.step += 1

    def swell(self, factor: float) -> None:
        """Multiply the parameters, as a broken trainer may; the ledger includes the change."""
        self.apply_deltas.apply_deltas()
        before = self.model_buffer.live.astype(np.float64)
        self.model_buffer.live *= np.float32(factor)
        self.ledger += self.model_buffer.live.astype(np.float64) - before
        self.model_buffer.header.step += 1


class ExchangeCluster:
    """All nodes of one test; those in `gone` have no address any more."""

    def __init__(self, *, elements: int, chunk_bytes: int, config: ExchangeConfig, seed: int, bank: int = 0) -> None:
        """bank: elements of a buffer that each node keeps to itself."""
        self.nodes: list[ClusterNode] = []
        self.faults: list[tuple[str, BaseException]] = []
        self.gone: set[NodeId] = set()
        self.tasks = Tasks(lambda name, error: self.faults.append((name, error)))
        self.rng = random.Random(seed)
        self.fraction = 1.0
        """Fraction of the chunks that each exchange carries."""
        self._values = np.random.default_rng(seed)
        self._config = config
        specs = [TensorSpec("weight", (elements,), "float32", Segment.PARAMETERS)]
        if bank:
            specs += [
                TensorSpec("running_mean", (bank,), "float32", Segment.BUFFERS),
                TensorSpec("bank", (bank,), "float32", Segment.BUFFERS),
            ]
        self._layout = Layout.build(specs, chunk_bytes)

    async def add(
        self,
        name: str,
        transport: Transport,
        config: ExchangeConfig | None = None,
        *,
        averages_all: bool = False,
        throttle: Throttle = UNLIMITED,
    ) -> ClusterNode:
        """Start one node with random initial parameters.

        config: instead of that of the cluster; averages_all: average also the nodes' own buffers.
        """
        identity = NodeId(name, 1)
        model_buffer = SharedModelBuffer.create(self._layout)
        model_buffer.live[:] = self._values.standard_normal(len(model_buffer.live)).astype(np.float32)
        reports: list[ExchangeReport] = []
        reconciled: Counter[ReconcileEnd] = Counter()
        poisoned: list[int] = []
        kept: dict[tuple[Role, ExchangeKey], int] = {}
        sentences: list[QuarantineStart] = []

        def keep(role: Role, key: ExchangeKey, chunks: int) -> None:
            assert (role, key) not in kept, f"{identity} was told twice of {key}"
            kept[role, key] = chunks

        context = ExchangeContext(
            address_of=self.address_of,
            progress=tuple,
            report=reports.append,
            poisoned=poisoned.append,
            reconciled=lambda end: reconciled.update([end]),
            chunks_applied=keep,
            quarantined=sentences.append,
            keeps_own=lambda: not averages_all,
            throttle=throttle,
        )
        engine = ExchangeIO(identity, RunId("test"), transport, config or self._config, context, self.tasks)
        engine.set_model_buffer(model_buffer, range(2, len(self._layout.placements)))
        engine.ready = True
        address = await transport.serve({Method.SETTLE: engine.reconcile}, {StreamMethod.EXCHANGE: engine.converse})
        ledger = model_buffer.live.astype(np.float64)
        node = ClusterNode(
            identity,
            address,
            transport,
            engine,
            model_buffer,
            DeltaApplier(model_buffer),
            ledger,
            reports,
            reconciled,
            poisoned,
            kept,
            sentences,
        )
        self.nodes.append(node)
        return node

    def bank(self, node: ClusterNode) -> Vector:
        """Return the buffer that a node keeps to itself."""
        placement = self._layout.placements[-1]
        return node.view()[placement.start : placement.stop]

    def address_of(self, identity: NodeId) -> Address | None:
        return next((n.address for n in self.nodes if n.id == identity and identity not in self.gone), None)

    async def run(
        self, exchanges: int, *, codec: CodecName, bits: int = 0, step_every: int = 3, pause_s: float = 0.001
    ) -> None:
        """Run `exchanges` exchanges from each node, with steps in between; codec, bits: see `Encoding`."""
        coding = Encoding(codec, bits)
        async with asyncio.TaskGroup() as group:
            for node in self.nodes:
                group.create_task(self._drive(node, exchanges, coding, step_every, pause_s), name=f"drive {node.id}")

    async def _drive(
        self, node: ClusterNode, exchanges: int, coding: Encoding, step_every: int, pause_s: float
    ) -> None:
        for number in range(exchanges):
            peers = [p for p in self.nodes if p is not node and node.engine.may_exchange_with(p.id)]
            if peers:
                peer = self.rng.choice(peers)
                await node.engine.initiate(peer.id, peer.address, coding, fraction=self.fraction)
            if step_every and number % step_every == 0:
                node.step(self._values, 0.01)
            await asyncio.sleep(pause_s * self.rng.random())  # so that the nodes do not act in step

    async def reconcile(self, timeout_s: float) -> bool:
        """Wait until all exchanges have ended and are reconciled. Returns False after `timeout_s`."""
        done = await asyncio.gather(*(node.engine.drain(timeout_s) for node in self.nodes))
        return all(done)

    def drift(self, nodes: Sequence[ClusterNode] | None = None) -> float:
        """Return |sum of parameters - ledger| / |ledger| over `nodes`."""
        chosen = self.nodes if nodes is None else nodes
        total = np.sum([node.view() for node in chosen], axis=0)
        ledger = np.sum([node.ledger for node in chosen], axis=0)
        return float(np.linalg.norm(total - ledger) / np.linalg.norm(ledger))

    def outcomes(self) -> Counter[Outcome]:
        """Count how the exchanges ended, as their initiators saw it."""
        return Counter(r.outcome for n in self.nodes for r in n.reports if r.role.value == "initiator")

    def kept(self, role: Role) -> dict[ExchangeKey, int]:
        """Return the chunks of each exchange that its initiator, or its responder, has applied for good."""
        return {key: chunks for node in self.nodes for (side, key), chunks in node.kept.items() if side is role}

    async def close(self) -> None:
        await self.tasks.cancel()
        for node in self.nodes:
            await node.transport.close(grace_s=0.1)
            node.model_buffer.close()
        assert not self.faults, self.faults
