"""Be one side of our own exchange: the daemon's engine over real gRPC and a real model buffer, without a node.

The model is copied to and from the model buffer, as one on a GPU is, unless `Setup.shared` says otherwise. Its
trainer makes no step during an exchange.
"""

from __future__ import annotations

import asyncio
import os
import time
from multiprocessing.connection import Connection
from pathlib import Path

import numpy as np
import torch
from side import HOST, Setup, await_text, fill, mean_error, own_values, publish, serve

from adpsgd_node.core.exchange.encoding import CODINGS, CodecChoice
from adpsgd_node.core.exchange.frame import Outcome
from adpsgd_node.daemon.config.settings import ExchangeConfig
from adpsgd_node.daemon.exchange.exchange_io import ExchangeContext, ExchangeIO
from adpsgd_node.daemon.exchange.exchange_report import ExchangeReport
from adpsgd_node.daemon.runtime.process import keep_freed_memory
from adpsgd_node.daemon.runtime.task import Tasks
from adpsgd_node.ids import Address, NodeId, RunId
from adpsgd_node.model_buffer import Layout, SharedModelBuffer, StagedModelBuffer
from adpsgd_node.net.credentials import Credentials
from adpsgd_node.net.grpc_transport import GrpcTransport
from adpsgd_node.net.tls.run_key import KeySource
from adpsgd_node.net.transport import Method, Stream, StreamMethod
from adpsgd_node.trainer.device.copy_engine import BlockingCopyEngine
from adpsgd_node.trainer.device.replica import Replica
from adpsgd_node.trainer.device.shared import SharedReplica
from adpsgd_node.trainer.device.staged import StagedReplica
from adpsgd_node.trainer.tensors.inventory import take_inventory

__all__ = ["work_node"]


class NodeSide:
    """One engine with its model buffer. Rank 0 initiates; rank 1 responds."""

    def __init__(self, setup: Setup) -> None:
        self._rank = setup.rank
        self._own = own_values(setup.rank)
        self._peer = NodeId(f"rank{1 - setup.rank}", 1)
        self._peer_address = Address("")
        each, rest = divmod(setup.elements, setup.tensors)
        model = torch.nn.ParameterList(torch.zeros(each + (index < rest)) for index in range(setup.tensors))
        self._tensors = list(model.parameters())
        inventory = take_inventory(model)
        self._model_buffer = (SharedModelBuffer if setup.shared else StagedModelBuffer).create(
            Layout.build(inventory.specs, setup.chunk_bytes)
        )
        self._replica: Replica
        if isinstance(self._model_buffer, SharedModelBuffer):
            self._replica = SharedReplica(inventory, self._model_buffer)
        else:
            self._replica = StagedReplica(inventory, self._model_buffer, BlockingCopyEngine(), self._take_published)
        self._replica.bind(from_live=True)
        self._window = setup.window
        self._reports: list[ExchangeReport] = []
        source = KeySource(Path(setup.key_file)) if setup.key_file else None
        self._transport = GrpcTransport(Address(f"{HOST}:0"), credentials=Credentials(source=source))
        self._name = f"node{'.keyed' if source else ''}{'.shared' if setup.shared else ''}"
        context = ExchangeContext(
            address_of=lambda _: self._peer_address,
            progress=tuple,
            report=self._reports.append,
            poisoned=_unexpected,
            reconciled=_unexpected,
        )
        config = ExchangeConfig(chunk_bytes=setup.chunk_bytes, window=setup.window)
        identity = NodeId(f"rank{setup.rank}", 1)
        self._engine = ExchangeIO(identity, RunId("bench"), self._transport, config, context, Tasks(_unexpected))
        self._engine.set_model_buffer(self._model_buffer)
        self._engine.ready = True

    async def start(self, folder: str) -> None:
        """Start the server, and exchange addresses with the other side."""
        address = await self._transport.serve(
            {Method.SETTLE: self._engine.reconcile},
            {StreamMethod.EXCHANGE: self._engine.converse, StreamMethod.FETCH: self._echo},
        )
        publish(os.path.join(folder, f"{self._name}.{self._rank}"), address)
        self._peer_address = Address(await_text(os.path.join(folder, f"{self._name}.{1 - self._rank}")))

    async def reset(self, has_pending: bool) -> None:
        """Restore the initial values: all of them in the model, as right after a step, or half of them in deltas."""
        values = np.empty(self._model_buffer.layout.elements, np.float32)
        fill(values, self._own * np.float32(0.5 if has_pending else 1))  # exact, so the view is the same
        with torch.no_grad():
            self._replica.catch_up()
            for tensor, placement in zip(self._tensors, self._model_buffer.layout.placements, strict=True):
                tensor.copy_(torch.from_numpy(values[placement.start : placement.stop]))
            self._replica.flush()
        for chunk, (start, stop) in enumerate(self._model_buffer.layout.chunks if has_pending else ()):
            self._model_buffer.add_delta(chunk, values[start:stop])

    async def run(self, codec: str) -> float:
        """Exchange once as the initiator, and return the seconds that it took; 0 for the responder."""
        if self._rank:
            return 0.0
        report = await self._engine.initiate(self._peer, self._peer_address, CODINGS[CodecChoice[codec.upper()]])
        assert report.outcome is Outcome.COMPLETE, report
        return report.seconds

    async def error(self, _: object) -> float:
        """Return the error of the model after the trainer has added the deltas."""
        await self.apply_deltas(None)
        values = np.empty(self._model_buffer.layout.elements, np.float32)
        fill(values, (own_values(0) + own_values(1)) / 2)  # for the gaps between the tensors
        for tensor, placement in zip(self._tensors, self._model_buffer.layout.placements, strict=True):
            values[placement.start : placement.stop] = tensor.detach().numpy()
        return mean_error(values)

    async def apply_deltas(self, _: object) -> float:
        """Add all deltas to the model, as the trainer does before its steps; return the seconds that it took."""
        started = time.perf_counter()
        with torch.no_grad():
            self._replica.catch_up()
        return time.perf_counter() - started

    def _take_published(self) -> None:
        self._model_buffer.process_slots()

    async def floor(self, _: object) -> float:
        """Send as many bytes, with the same window and transport, without computing; return the seconds it took."""
        if self._rank:
            return 0.0
        started = time.perf_counter()
        stream = await self._transport.open(self._peer_address, StreamMethod.FETCH)
        message = os.urandom(self._model_buffer.layout.chunk_bytes + 16)
        count = len(self._model_buffer.layout.chunks)
        window = asyncio.Semaphore(self._window)

        async def send() -> None:
            for _ in range(count):
                await window.acquire()
                await stream.send(message)
            await stream.end()

        sender = asyncio.create_task(send())
        while await stream.receive() is not None:
            window.release()
        await sender
        return time.perf_counter() - started

    async def _echo(self, stream: Stream) -> None:
        """Answer each message with one of the same length, in a task of its own, as the engine does."""
        waiting: asyncio.Queue[bytes | None] = asyncio.Queue(maxsize=self._window + 1)

        async def send() -> None:
            while (message := await waiting.get()) is not None:
                await stream.send(message)

        sender = asyncio.create_task(send())
        own = os.urandom(self._model_buffer.layout.chunk_bytes + 16)
        count = 0
        while count < len(self._model_buffer.layout.chunks) and await stream.receive() is not None:
            count += 1
            waiting.put_nowait(own)
        waiting.put_nowait(None)
        await sender

    async def close(self) -> None:
        await self._transport.close(grace_s=0.1)
        self._model_buffer.close()


def work_node(setup: Setup, commands: Connection) -> None:
    """Run the commands of `exchange.Pair` with a node's exchange engine, until the pipe closes."""
    keep_freed_memory()  # as the daemon does
    asyncio.run(_work(setup, commands))


async def _work(setup: Setup, commands: Connection) -> None:
    side = NodeSide(setup)
    await side.start(setup.folder)
    handlers = {
        "reset": side.reset,
        "run": side.run,
        "error": side.error,
        "apply_deltas": side.apply_deltas,
        "floor": side.floor,
    }
    try:
        await serve(handlers, commands)
    finally:
        await side.close()


def _unexpected(*what: object) -> None:
    raise AssertionError(f"unexpected: {what}")
