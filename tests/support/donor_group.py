"""Run nodes that send their model on an in-memory network, and nodes that fetch it; record every chunk sent."""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np

from adpsgd_node.checkpoint.models.best_file import BEST_FILE
from adpsgd_node.checkpoint.models.frozen_file import FrozenTensors
from adpsgd_node.core.algorithms.terms import TrainingTerms
from adpsgd_node.core.membership.member import Member, MemberState, Phase
from adpsgd_node.core.relay import call_address
from adpsgd_node.core.run.run_state import Run
from adpsgd_node.core.tensor import FrozenDigests, Segment, TensorSpec
from adpsgd_node.daemon.config.settings import JoiningConfig
from adpsgd_node.daemon.joining.donor import Donor, OfferedModel
from adpsgd_node.daemon.joining.fetch import Fetcher
from adpsgd_node.errors import StreamBrokenError
from adpsgd_node.ids import Address, NodeId, RunId
from adpsgd_node.model_buffer import Layout, SharedModelBuffer
from adpsgd_node.net.transport import Method, Stream, StreamMethod
from adpsgd_node.telemetry.metrics import Metrics
from adpsgd_node.wire.model import FetchChunk, FetchFrame, FetchHeader, decode_fetch, encode_fetch
from support.memory_net.network import MemoryNetwork
from support.memory_net.stream import MemoryStream

__all__ = ["RUN", "DonorGroup", "DonorNode", "counted", "layout_of"]

RUN = RunId("test")
Tamper = Callable[[FetchFrame], FetchFrame | None]
"""Changes a frame that a donor sends; None: the frame is not sent."""


def layout_of(elements: int, chunk_bytes: int) -> Layout:
    return Layout.build([TensorSpec("weight", (elements,), "float32", Segment.PARAMETERS)], chunk_bytes)


def counted(metrics: Metrics, name: str) -> float:
    """Return the value of one exported metric."""
    lines = [line for line in metrics.render().decode().splitlines() if line.startswith(f"{name} ")]
    return float(lines[0].rpartition(" ")[2])


@dataclass
class DonorNode:
    """One donor: a node that sends its model to joining nodes."""

    member: Member
    model_buffer: SharedModelBuffer
    donor: Donor
    metrics: Metrics
    given: list[int] = field(default_factory=list)
    """Chunks in the order in which they were sent."""
    headers: list[FetchHeader] = field(default_factory=list)
    on_chunk: Callable[[int], None] = lambda _: None
    """Called after each chunk, with the number of chunks sent."""
    tamper: Tamper = lambda frame: frame
    has_model: bool = True
    held: bool = False
    phase: Phase = Phase.TRAINING
    trained_samples: int = 0
    begun_with: FrozenDigests | None = None
    ended_with: FrozenDigests | None = None
    rest: FrozenTensors | None = None
    folder: Path = Path()

    def holding(self) -> OfferedModel:
        return OfferedModel(
            self.phase,
            self.model_buffer,
            self.has_model,
            trained_samples=self.trained_samples,
            initial_digests=self.begun_with,
            final_digests=self.ended_with,
            frozen=self.rest,
            folder=self.folder,
            best=self.folder / BEST_FILE,
            held=self.held,
        )


class DonorGroup:
    """The nodes of one test."""

    def __init__(self, *, elements: int, chunk_bytes: int, seed: int = 0) -> None:
        self.network = MemoryNetwork(seed)
        self.layout = layout_of(elements, chunk_bytes)
        self.givers: list[DonorNode] = []
        self._values = np.random.default_rng(seed)
        self._joiners = 0

    @property
    def members(self) -> list[Member]:
        return [giver.member for giver in self.givers]

    async def add(
        self, bytes_per_s: int = 1 << 20, layout: Layout | None = None, *, outbound_only: bool = False
    ) -> DonorNode:
        """Start a donor with its own random parameters; if it is outbound-only, it answers relayed calls alone."""
        identity = NodeId(f"n{len(self.givers)}", 1)
        address = Address(f"{identity.name}:1")
        model_buffer = SharedModelBuffer.create(layout or self.layout)
        model_buffer.live[:] = self._values.standard_normal(len(model_buffer.live)).astype(np.float32)
        metrics = Metrics(version="test")
        member = Member(identity, address, 0, MemberState.ALIVE, Phase.TRAINING, outbound_only)
        donor = Donor(
            identity,
            RUN,
            TrainingTerms("ad-psgd"),
            lambda: server.holding(),
            Run(),
            JoiningConfig(donor_bytes_per_s=bytes_per_s),
            metrics,
        )
        server = DonorNode(member, model_buffer, donor, metrics)

        async def fetch(stream: Stream) -> None:
            await donor.fetch(_Recorder(stream, server))

        await self.network.transport(call_address(member)).serve(
            {Method.OFFER: donor.offer}, {StreamMethod.FETCH: fetch}
        )
        self.givers.append(server)
        return server

    def joiner(self, donors: int = 3, run: RunId = RUN) -> tuple[Fetcher, SharedModelBuffer, Metrics]:
        """Return the fetcher, the empty model buffer and the metrics of a new node."""
        self._joiners += 1
        metrics = Metrics(version="test")
        transport = self.network.transport(Address(f"joiner-{self._joiners}:1"))
        rng = random.Random(self._joiners)
        fetcher = Fetcher(run, transport, JoiningConfig(donors=donors), metrics, rng)
        return fetcher, SharedModelBuffer.create(self.layout), metrics

    def sources(self, model_buffer: SharedModelBuffer) -> list[str]:
        """Return for each chunk the name of the donor whose parameters `model_buffer` has; empty if there is none."""
        names = []
        for start, stop in self.layout.chunks:
            same = [
                g for g in self.givers if np.array_equal(g.model_buffer.live[start:stop], model_buffer.live[start:stop])
            ]
            names.append(same[0].member.name if same else "")
        return names


class _Recorder(Stream):
    """The donor's end of a stream; records what it sends."""

    def __init__(self, stream: Stream, giver: DonorNode) -> None:
        self._stream = stream
        self._giver = giver

    async def send(self, message: bytes) -> None:
        try:
            frame = self._giver.tamper(decode_fetch(message))
        except StreamBrokenError:
            assert isinstance(self._stream, MemoryStream)
            await self._stream.until_received()  # the test decides where the stream breaks, not the receiver's speed
            raise
        if frame is None:
            return
        await self._stream.send(encode_fetch(frame))
        if isinstance(frame, FetchHeader):
            self._giver.headers.append(frame)
        if isinstance(frame, FetchChunk):
            self._giver.given.append(frame.index)
            self._giver.on_chunk(len(self._giver.given))

    async def receive(self) -> bytes | None:
        return await self._stream.receive()

    async def end(self) -> None:
        await self._stream.end()

    def cancel(self) -> None:
        self._stream.cancel()
