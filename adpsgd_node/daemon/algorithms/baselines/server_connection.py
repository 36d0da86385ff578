"""One worker's connection to one parameter server: one push at a time, over a stream that is reopened if it breaks."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import numpy as np

from adpsgd_node.codecs import codec_named
from adpsgd_node.core.exchange.frame import Chunk, CodecName, Decline, DeclineReason
from adpsgd_node.core.joining.mismatch import unreadable
from adpsgd_node.core.membership.member import Member
from adpsgd_node.daemon.algorithms.baselines.server import MESSAGE_TIMEOUT_S, NotFiniteError
from adpsgd_node.daemon.exchange.chunk_averager import OwnBufferSpans
from adpsgd_node.daemon.exchange.pace import OPEN_WAIT_S
from adpsgd_node.daemon.exchange.throttle import UNLIMITED, Throttle
from adpsgd_node.errors import AdpsgdError, ConfigError, StreamBrokenError, TransportError, WireError
from adpsgd_node.ids import PROTOCOL_VERSION, NodeId, RunId
from adpsgd_node.model_buffer import Header, ModelBuffer
from adpsgd_node.model_buffer.base import Vector
from adpsgd_node.net.transport import Stream, StreamMethod, Transport, broken_after
from adpsgd_node.telemetry.log import EventLog, RetryLog
from adpsgd_node.telemetry.metrics import Metrics
from adpsgd_node.wire.baselines import Pulled, Push, UpdateAccept, UpdateOpen, decode_update, encode_update
from adpsgd_node.wire.chunk import encode_chunk

FIRST_RETRY_S = 0.02
LARGEST_RETRY_S = 1.0
"""Pauses before connecting to a server again; each is drawn between half its length and the whole."""
LOG_AGAIN_S = 30.0
FOR_GOOD = frozenset({DeclineReason.RUN, DeclineReason.PROTOCOL, DeclineReason.SCHEMA})
"""Declines that a retry cannot change."""


class PulledParameters:
    """A float32 copy of the parameters as they were last pulled, to compute how a step has changed them.

    Buffers that each node keeps to itself always count as unchanged, so the servers keep the initial values of theirs.
    """

    def __init__(self, model_buffer: ModelBuffer, own: Sequence[int] = ()) -> None:
        """own: positions, in the layout, of the buffers that each node keeps to itself."""
        self._model_buffer = model_buffer
        self._own = OwnBufferSpans(model_buffer.layout, own)
        largest = model_buffer.layout.chunk_bytes // 4
        self._scratch = np.empty(largest, np.float32)
        self._delta = np.empty(largest, np.float32)
        self._pulled = [self._view(index).copy() for index in range(len(model_buffer.layout.chunks))]

    def difference(self, index: int) -> Vector:
        """Return the pulled minus the present parameters of a chunk: float32 [elements], valid until the next call."""
        delta = self._delta[: len(self._pulled[index])]
        with np.errstate(all="ignore"):
            np.subtract(self._pulled[index], self._view(index), out=delta)
        self._own.clear(index, delta)
        return delta

    def take(self, index: int, parameters: Vector) -> None:
        """Hand the trainer the change that leads to these parameters, and record the exact values that it will have."""
        delta = self._delta[: len(parameters)]
        with np.errstate(all="ignore"):  # a buffer that is not exchanged may hold any value
            np.subtract(parameters, self._view(index), out=delta)
        self._own.clear(index, delta)
        self._model_buffer.add_delta(index, delta)
        np.copyto(self._pulled[index], self._view(index))

    def _view(self, index: int) -> Vector:
        """Return the trainer's present parameters of a chunk, valid until the next call."""
        return self._model_buffer.read_view(index, self._scratch)


@dataclass(frozen=True, slots=True, kw_only=True)
class ConnectionContext:
    """What all server connections of a worker share."""

    identity: NodeId
    run_id: RunId
    servers: tuple[str, ...]
    codec: CodecName
    window: int
    transport: Transport
    live: Callable[[], Sequence[Member]]
    metrics: Metrics
    rng: random.Random
    throttle: Throttle = UNLIMITED


class ServerConnection:
    """The connection to one server."""

    def __init__(self, name: str, context: ConnectionContext) -> None:
        self.server: NodeId | None = None
        """The server process that answered first; after a restart it would not have the same parameters."""
        self.version = 0
        """The server's parameter version at this node's last pull."""
        self.pending: list[int] | None = None
        """Chunks of the present push that were not answered yet; None: all."""
        self._name = name
        self._context = context
        self._codec = codec_named(context.codec)
        self._stream: Stream | None = None
        self._pushes = RetryLog(EventLog("push"), LOG_AGAIN_S)

    def close(self) -> None:
        """Close the stream; the next push connects again."""
        if self._stream is not None:
            self._stream.cancel()
            self._stream = None

    def next_push(self, header: Header, number: int, chunks: int) -> Push:
        """Return the message that precedes the chunks of a push."""
        return Push(
            number=number,
            version=self.version,
            chunks=chunks,
            momentum=header.momentum,
            nesterov=bool(header.nesterov),
        )

    async def push(self, model_buffer: ModelBuffer, pulled: PulledParameters, shard: range, number: int) -> None:
        """Push the changes of a shard and apply the server's answers; retry until all chunks are answered.

        number: counts this node's pushes, so that the server applies none twice. Raises `ConfigError` if the server
        will never accept this node, and `NotFiniteError` if this node's changes are NaN or infinite. A dead server is
        retried too: `PushPull.wait_until_lost` ends the node once membership reports the death.
        """
        if self.pending is None:
            self.pending = list(shard)
        pause_s = FIRST_RETRY_S
        while True:
            try:
                stream = self._stream or await self._dial(model_buffer)
                await self._converse(stream, model_buffer, pulled, number)
                self._pushes.succeeded()
                return
            except (ConfigError, NotFiniteError):
                self.close()
                raise
            except (TransportError, WireError, TimeoutError) as error:
                self.close()
                unread = isinstance(error, WireError)
                self._pushes.failed(
                    asyncio.get_running_loop().time(),
                    "training waits, because this node cannot exchange parameters with the parameter server "
                    f"{self._name}; this node tries again until the exchange succeeds",
                    needs_user=unread,
                    server=self._name,
                    why=unreadable(error, self._name) if unread else str(error) or "no answer in time",
                )
                await asyncio.sleep(pause_s * self._context.rng.uniform(0.5, 1.0))
                pause_s = min(LARGEST_RETRY_S, 2 * pause_s)
            except BaseException:
                self.close()  # cancelled during a push, whose remaining messages must not mix with the next one's
                raise

    async def _dial(self, model_buffer: ModelBuffer) -> Stream:
        """Open a stream to the server, and wait until it accepts this node."""
        context, layout = self._context, model_buffer.layout
        member = next((each for each in context.live() if each.name == self._name), None)
        if member is None:
            raise StreamBrokenError(f"{self._name} does not run, or cannot be reached")
        if self.server is not None and member.id != self.server:
            raise StreamBrokenError(f"{self._name} was restarted, and no longer has its part of the model")
        stream = await context.transport.open(member.address, StreamMethod.UPDATE)
        try:
            open_ = UpdateOpen(
                protocol=PROTOCOL_VERSION,
                run_id=context.run_id,
                schema=layout.schema,
                worker=context.identity,
                server=member.id,
                codec=context.codec,
                chunk_bytes=layout.chunk_bytes,
                chunk_count=len(layout.chunks),
                servers=context.servers,
            )
            async with asyncio.timeout(OPEN_WAIT_S):
                await stream.send(encode_update(open_))
                message = await stream.receive()
            accept = self._check_accept(message)
        except BaseException:
            stream.cancel()
            raise
        if self.server is None:
            self.version = accept.version
        self._stream, self.server = stream, member.id
        return stream

    def _check_accept(self, message: bytes | None) -> UpdateAccept:
        """Return the server's first message if it accepts this node; else raise why not. None: the stream ended."""
        answer = None if message is None else decode_update(message)
        if isinstance(answer, Decline):
            raise self._decline_error(answer)
        if not isinstance(answer, UpdateAccept):
            raise StreamBrokenError(unreadable(f"expected UpdateAccept, got {_kind(answer)}", self._name))
        return answer

    def _decline_error(self, decline: Decline) -> AdpsgdError:
        """Return the error for a declined connection or push: `StreamBrokenError` if a retry may help."""
        if decline.reason in FOR_GOOD:
            return ConfigError(f"parameter server {self._name} does not accept this node: {decline.detail}")
        if decline.reason is DeclineReason.POISONED:
            return NotFiniteError(f"parameter server {self._name} refused this node's last step: {decline.detail}")
        return StreamBrokenError(decline.detail or f"{self._name} is {decline.reason.name.lower().replace('_', ' ')}")

    async def _converse(self, stream: Stream, model_buffer: ModelBuffer, pulled: PulledParameters, number: int) -> None:
        """Push the pending chunks and apply the answers, until the server has counted the whole push."""
        assert self.pending is not None
        pending = tuple(self.pending)
        window = asyncio.Semaphore(self._context.window)
        push = self.next_push(model_buffer.header, number, len(pending))
        sender = asyncio.create_task(self._send(stream, push, pending, pulled, window), name=f"push to {self._name}")
        try:
            while True:
                async with broken_after(MESSAGE_TIMEOUT_S, f"{self._name} has not answered"):
                    message = await stream.receive()
                frame = None if message is None else decode_update(message)
                if isinstance(frame, Pulled) and not self.pending:
                    self.version = frame.version
                    return
                if isinstance(frame, Decline):
                    raise self._decline_error(frame)
                if not isinstance(frame, Chunk) or frame.index not in self.pending:
                    detail = f"expected an updated chunk, got {_kind(frame)}"
                    raise StreamBrokenError(unreadable(detail, self._name))
                self._apply_answer(frame, model_buffer, pulled)
                window.release()
        except StreamBrokenError:
            if sender.done() and not sender.cancelled() and isinstance(fault := sender.exception(), NotFiniteError):
                raise fault from None
            raise
        finally:
            sender.cancel()
            await asyncio.gather(sender, return_exceptions=True)

    def _apply_answer(self, chunk: Chunk, model_buffer: ModelBuffer, pulled: PulledParameters) -> None:
        """Apply a chunk's new parameters from the server."""
        assert self.pending is not None
        start, stop = model_buffer.layout.chunks[chunk.index]
        parameters = self._codec.decode(chunk.data, stop - start)
        if not np.isfinite(parameters).all():
            raise StreamBrokenError(f"{self._name} sent NaN or infinite parameters")
        pulled.take(chunk.index, parameters)
        self.pending.remove(chunk.index)
        self._context.metrics.add_bytes(sent_bytes=0, received_bytes=memoryview(chunk.data).nbytes)

    async def _send(
        self, stream: Stream, push: Push, pending: tuple[int, ...], pulled: PulledParameters, window: asyncio.Semaphore
    ) -> None:
        """Send the updates of the pending chunks, at most `window` of them ahead of the server's answers."""
        try:
            await stream.send(encode_update(push))
            for index in pending:
                await window.acquire()
                update = pulled.difference(index)
                if not np.isfinite(update).all():
                    raise NotFiniteError("the model parameters are NaN or infinite")
                message = encode_chunk(index, 0, self._codec.encode(update)).message
                self._context.metrics.add_bytes(sent_bytes=len(message), received_bytes=0)
                await self._context.throttle.give(len(message))
                await stream.send(message)
        except (StreamBrokenError, NotFiniteError):
            stream.cancel()  # wakes the receiver, which reports the error
            raise


def _kind(frame: object) -> str:
    """Name a message that was not expected; None stands for the end of the stream."""
    return "the end of the stream" if frame is None else type(frame).__name__
