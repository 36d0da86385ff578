"""Serve a part of the parameters to the workers of A-PSGD: apply each push, and answer with the new parameters.

The arithmetic is in `core.algorithms.baselines.a_psgd`. A push is applied chunk by chunk, and no other task interrupts
the work on a chunk. Nothing here calls other nodes (invariant 3).
"""

from __future__ import annotations

from collections.abc import Callable

import numpy as np

from adpsgd_node.codecs import codec_named
from adpsgd_node.core.algorithms.baselines.a_psgd import AppliedPushes, shards
from adpsgd_node.core.exchange.frame import Chunk, Decline, DeclineReason
from adpsgd_node.core.joining.mismatch import protocols_differ, runs_differ
from adpsgd_node.daemon.exchange.pace import OPEN_WAIT_S
from adpsgd_node.daemon.exchange.throttle import UNLIMITED, Throttle
from adpsgd_node.errors import StreamBrokenError, WireError
from adpsgd_node.ids import PROTOCOL_VERSION, NodeId, RunId
from adpsgd_node.model_buffer import ModelBuffer
from adpsgd_node.model_buffer.base import Vector
from adpsgd_node.model_buffer.layout import Layout
from adpsgd_node.net.transport import Stream, broken_after, check_caller_name
from adpsgd_node.telemetry.log import EventLog
from adpsgd_node.telemetry.metrics import Metrics
from adpsgd_node.wire.baselines import Pulled, Push, UpdateAccept, UpdateOpen, decode_update, encode_update
from adpsgd_node.wire.chunk import encode_chunk

MAX_STREAMS = 192
"""Most workers served at once: their streams stay open, and must leave room for other calls."""
MESSAGE_TIMEOUT_S = 600.0
"""Longest wait of worker or server for the next message of a push. `--max-bandwidth` may delay it by the time for a
chunk to each server or worker; membership notices dead nodes much sooner."""


async def _receive_open(stream: Stream) -> UpdateOpen | None:
    """Return a worker's first message; None if the worker closed the stream instead."""
    async with broken_after(OPEN_WAIT_S, "the node that connected sent nothing"):
        message = await stream.receive()
    if message is None:
        return None
    frame = decode_update(message)
    if not isinstance(frame, UpdateOpen):
        raise WireError(f"the first message must be UpdateOpen, but {type(frame).__name__} came")
    check_caller_name(frame.worker.name)
    return frame


async def refuse_updates(stream: Stream) -> None:
    """Decline the stream of a worker, on a node that is no parameter server."""
    if await _receive_open(stream) is not None:
        detail = "the node at this address is no parameter server: set the same --algorithm and --servers on all nodes"
        await stream.send(encode_update(Decline(DeclineReason.IDENTITY, detail)))


class NotFiniteError(WireError):
    """A push would make the parameters NaN or infinite; nothing of this chunk was applied."""


class ParameterServer:
    """One server's part of the parameters, kept outside the model buffer. Call `set_initial_parameters` first."""

    def __init__(
        self,
        identity: NodeId,
        run_id: RunId,
        servers: tuple[str, ...],
        worker_count: Callable[[], int],
        is_member: Callable[[NodeId], bool],
        leaving: Callable[[], bool],
        metrics: Metrics,
        throttle: Throttle = UNLIMITED,
    ) -> None:
        """`worker_count` returns how many nodes train now, at least 1; `is_member`, whether a node is a live member.

        While this node is `leaving`, it accepts no more workers.
        """
        self._identity = identity
        self._run_id = run_id
        self._servers = servers
        self._worker_count = worker_count
        self._is_member = is_member
        self._leaving = leaving
        self._metrics = metrics
        self._throttle = throttle
        self._layout: Layout | None = None
        self._ledger = AppliedPushes()
        """Which chunks of each worker's last push were applied, so that none is applied twice."""
        self._parameters: dict[int, Vector] = {}
        """The chunks that this server holds, by index."""
        self._velocity: dict[int, Vector] = {}
        """Momentum buffers of these chunks."""
        self._streams: dict[NodeId, Stream] = {}
        """The open stream of each worker."""
        self._log = EventLog("server")

    def set_initial_parameters(self, model_buffer: ModelBuffer) -> None:
        """Set the initial parameters from this node's current ones; later calls change nothing."""
        if self._layout is not None:
            return
        self._layout = layout = model_buffer.layout
        shard = shards(len(layout.chunks), self._servers)[self._identity.name]
        scratch = np.empty(layout.chunk_bytes // 4, np.float32)
        self._parameters = {index: model_buffer.read_view(index, scratch).copy() for index in shard}
        self._log.info(
            "this node is ready as a parameter server", chunks=f"{shard.start}-{shard.stop - 1}" if shard else "none"
        )

    def break_off(self, worker: NodeId, *, for_good: bool) -> None:
        """Close the stream of a worker that counts as dead. for_good: its process has ended; else it may be frozen, and
        its pushes are still remembered.
        """
        if (stream := self._streams.pop(worker, None)) is not None:
            stream.cancel()
        if for_good:
            self._ledger.forget(worker)

    def apply(self, worker: NodeId, push: Push, index: int, update: Vector) -> Vector:
        """Apply one chunk of a push, unless it was applied before; return the new parameters, not to be changed.

        update: float32 [elements of the chunk], the parameters before the worker's step minus those after it.
        Raises `NotFiniteError`, and leaves the parameters as they were, if the result would not be finite.
        """
        parameters = self._parameters[index]
        if not self._ledger.claim(worker, push.number, index):
            return parameters
        assert self._layout is not None
        start, _ = self._layout.chunks[index]
        velocity = None
        with np.errstate(all="ignore"):  # the result is checked below
            step = update / np.float32(max(1, self._worker_count()))
            if push.momentum and start < self._layout.parameters_end:
                velocity = step + np.float32(push.momentum) * self._velocity.get(index, np.float32(0))
                step = step + np.float32(push.momentum) * velocity if push.nesterov else velocity
            moved = parameters - step
        if not (np.isfinite(moved).all() and (velocity is None or np.isfinite(velocity).all())):
            raise NotFiniteError(f"the last training step of {worker.name} would make the model NaN or infinite")
        self._parameters[index] = moved
        if velocity is not None:
            self._velocity[index] = velocity
        return moved

    def complete(self, worker: NodeId, push: Push) -> Pulled:
        """Count a push after all its chunks were applied; return the answer that ends it."""
        staleness = self._ledger.complete(worker, push.number, push.version)
        if staleness is not None:
            self._metrics.update_applied(staleness=staleness)
        return Pulled(self._ledger.version, staleness or 0)

    async def serve(self, stream: Stream) -> None:
        """Serve one worker until it ends its stream."""
        open_ = await _receive_open(stream)
        if open_ is None:
            return
        decline = self._reason_to_decline(open_)
        if decline is not None:
            await stream.send(encode_update(decline))
            return
        worker = open_.worker
        if (before := self._streams.get(worker)) is not None:
            before.cancel()  # the worker has connected again, so nothing more comes over its old stream
        self._streams[worker] = stream
        try:
            await stream.send(encode_update(UpdateAccept(self._ledger.version)))
            await self._converse(stream, open_)
        except NotFiniteError as error:
            self._log.error(
                f"refused the last training step of {worker.name}; the run's model is still finite, but may contain a "
                f"part of that step. Lower the learning rate of {worker.name}, and start it again",
                worker=worker,
                why=error,
            )
            await stream.send(encode_update(Decline(DeclineReason.POISONED, str(error))))
        finally:
            if self._streams.get(worker) is stream:
                del self._streams[worker]

    async def _converse(self, stream: Stream, open_: UpdateOpen) -> None:
        """Apply a worker's pushes, and answer each chunk with its new parameters, until the worker ends the stream."""
        codec = codec_named(open_.codec)
        assert self._layout is not None
        while (message := await stream.receive()) is not None:
            push = decode_update(message)
            if not isinstance(push, Push):
                raise WireError(f"an update must begin with a Push message, but {type(push).__name__} came")
            if push.chunks > len(self._parameters):
                served = f"{self._identity.name} serves only {len(self._parameters)}"
                raise WireError(f"push.chunks: the update has {push.chunks} chunks, but {served}")
            for _ in range(push.chunks):
                chunk = await self._receive_chunk(stream)
                start, stop = self._layout.chunks[chunk.index]
                update = codec.decode(chunk.data, stop - start)
                answer = self.apply(open_.worker, push, chunk.index, update)
                message = encode_chunk(chunk.index, 0, codec.encode(answer)).message
                self._metrics.add_bytes(sent_bytes=len(message), received_bytes=memoryview(chunk.data).nbytes)
                await self._throttle.give(len(message))
                async with broken_after(MESSAGE_TIMEOUT_S, "the worker has not read its new parameters"):
                    await stream.send(message)
            await stream.send(encode_update(self.complete(open_.worker, push)))

    async def _receive_chunk(self, stream: Stream) -> Chunk:
        """Return the next chunk of a push, which must be one that this server holds."""
        async with broken_after(MESSAGE_TIMEOUT_S, "the worker has sent no further part of its update"):
            message = await stream.receive()
        if message is None:
            raise StreamBrokenError("the worker closed its stream in the middle of an update")
        chunk = decode_update(message)
        if not isinstance(chunk, Chunk):
            raise WireError(f"the update must continue with a Chunk message, but {type(chunk).__name__} came")
        if chunk.index not in self._parameters:
            raise WireError(f"{self._identity.name} does not serve chunk {chunk.index}")
        return chunk

    def _reason_to_decline(self, open_: UpdateOpen) -> Decline | None:
        """Return why this server cannot serve a worker, or None."""
        layout = self._layout
        if open_.protocol != PROTOCOL_VERSION:
            detail = protocols_differ(self._identity.name, open_.worker.name, open_.protocol)
            return Decline(DeclineReason.PROTOCOL, detail)
        if open_.run_id != self._run_id:
            detail = runs_differ(self._identity.name, self._run_id, open_.worker.name, open_.run_id)
            return Decline(DeclineReason.RUN, detail)
        if open_.server != self._identity:
            same = open_.server.name == self._identity.name
            what = "was restarted" if same else f"now has the address of {open_.server.name}"
            detail = f"{self._identity.name} {what}"
            return Decline(DeclineReason.IDENTITY, detail)
        if open_.servers != self._servers:
            theirs, ours = ",".join(open_.servers), ",".join(self._servers)
            return Decline(
                DeclineReason.RUN,
                f"{self._identity.name} has --servers {ours}, {open_.worker.name} has --servers {theirs}: start all "
                "nodes with the same --servers",
            )
        if not self._is_member(open_.worker):
            detail = f"{self._identity.name} has not heard yet that {open_.worker.name} has joined the run"
            return Decline(DeclineReason.IDENTITY, detail)
        if self._leaving():
            return Decline(DeclineReason.STOPPING, f"{self._identity.name} is leaving the run")
        if layout is None:
            return Decline(DeclineReason.NOT_READY, f"{self._identity.name} has no parameters yet")
        if (open_.schema, open_.chunk_bytes, open_.chunk_count) != (
            layout.schema,
            layout.chunk_bytes,
            len(layout.chunks),
        ):
            detail = (
                f"{self._identity.name} and {open_.worker.name} have different models or --chunk-bytes: use the same "
                "script and options on all nodes"
            )
            return Decline(DeclineReason.SCHEMA, detail)
        if len(self._streams) >= MAX_STREAMS and open_.worker not in self._streams:
            detail = f"{self._identity.name} already serves {MAX_STREAMS} workers, the most that it can"
            return Decline(DeclineReason.BUSY, detail)
        return None
