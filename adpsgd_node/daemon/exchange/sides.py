"""Run one exchange, as its initiator (`Initiation`) or as its responder (`Response`).

The rules of the two roles are in `core.exchange.initiator` and `core.exchange.responder`. This module adds the stream,
the codecs and the deadlines. A responder calls no other node, so that nodes never wait in a circle (invariant 3).
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections import Counter
from collections.abc import Iterable
from functools import partial

from adpsgd_node.codecs import ChunkCode
from adpsgd_node.codecs.checksum import Checksum
from adpsgd_node.codecs.modulo import Modulo
from adpsgd_node.core.exchange.chunk_check import TOO_FAR, ChunkCheck
from adpsgd_node.core.exchange.encoding import SMALL_ELEMENTS, Grid, GridChooser
from adpsgd_node.core.exchange.engine import ExchangeEngine
from adpsgd_node.core.exchange.frame import (
    Abort,
    AbortReason,
    Accept,
    Chunk,
    Close,
    ExchangeEnd,
    FixedPoint,
    Frame,
    Open,
    Role,
)
from adpsgd_node.core.exchange.initiator import Initiator, SendChunk, SendClose, StreamBroke, StreamEnded
from adpsgd_node.core.exchange.responder import Merged, Responder
from adpsgd_node.daemon.exchange.chunk_averager import Averaged, ChunkAverager, NonFinite, Side, Undo
from adpsgd_node.daemon.exchange.conversation import Conversation
from adpsgd_node.daemon.exchange.pace import ExchangeDeadlines
from adpsgd_node.daemon.exchange.throttle import UNLIMITED, Throttle
from adpsgd_node.errors import StreamBrokenError, WireError
from adpsgd_node.kernels.kernels import Buffer
from adpsgd_node.net.transport import Message, Stream
from adpsgd_node.wire.framing import encode_frame
from adpsgd_node.wire.limits import MAX_WINDOW

MISSED = "missed"
END_S = 1.0
"""Time for a responder that has declined to end its side of the stream, in seconds."""


class Initiation(Conversation):
    """One outbound exchange over an open stream."""

    role = Role.INITIATOR

    def __init__(
        self,
        stream: Stream,
        open_: Open,
        averager: ChunkAverager,
        chunk_check: ChunkCheck,
        *,
        window: int,
        ahead: bool = False,
        repeats: bool = False,
        pace: ExchangeDeadlines,
        throttle: Throttle = UNLIMITED,
    ) -> None:
        """`ahead`: send chunks before the responder has accepted. `repeats`: as in `Encoding`."""
        super().__init__(stream, open_, averager, chunk_check, pace, throttle, max_waiting=window + 1)
        self.exchange: Initiator[tuple[ChunkCode, Buffer]] = Initiator(open_, window, self._apply, self._missed)
        self._grids = GridChooser(averager.distances, open_.bits, repeats=repeats)
        self.chunks: Counter[str] = Counter()
        """Answered chunks by the name of their code, or as `MISSED`."""
        is_large = averager.model_buffer.layout.elements > SMALL_ELEMENTS
        self._may_skip_idle = is_large and averager.distances.have_differed and not averager.frozen
        self._by_checksum: set[int] = set()
        """The chunks of which only the checksum was sent."""
        self._ahead = ahead
        self._without_own = False
        """Whether both sides leave out the buffers that each node keeps to itself."""

    async def run(self) -> ExchangeEnd:
        """Exchange until the stream ends or breaks; a missed deadline breaks it. Return how it ended."""
        try:
            self._sender.put(encode_frame(self._open))
            if self._ahead:
                self._send(self.exchange.begin())
            return await self._receive_all()
        finally:
            if self.end.cause or not (await self._sender.finish() and await self._end_declined()):
                self._stream.cancel()
            await self._sender.close()

    async def _end_declined(self) -> bool:
        """End the stream of a declined exchange, so that its connection can be used again. False: it broke."""
        if self.end.decline is None:
            return True
        with contextlib.suppress(StreamBrokenError, TimeoutError):
            async with asyncio.timeout(END_S):
                await self._stream.end()
                return await self._stream.receive() is None
        return False

    def _take(self, event: Frame | StreamEnded | StreamBroke) -> None:
        if isinstance(event, Accept):
            self._pace.accepted()
            self._accepted_at = asyncio.get_running_loop().time()
            self.progress, self.round = event.progress, event.round
            self._without_own, self.accept_signal = event.own and bool(self._open.own), event.gain
        if isinstance(event, Abort):
            self.aborted = event
        self._send(self.exchange.take(event))

    def _send(self, items: Iterable[SendChunk | SendClose]) -> None:
        """Send chunks and the end of the exchange, as `exchange` has decided."""
        for item in items:
            match item:
                case SendChunk(index):
                    # The exchange has already waited for the throttle, so chunk 0 need not wait again. A chunk that has
                    # to wait is encoded only when it can be sent, so that it contains the latest values. The sender's
                    # queue has room for all chunks, as the window bounds them.
                    encode_now = not index or (self._sender.idle and (not self._takes_turns or self._throttle.free()))
                    self._sender.put(self._encode(item) if encode_now else partial(self._encode_in_turn, item))
                case SendClose(applied_through):
                    self._sender.put(encode_frame(Close(applied_through)), last=True)

    def _apply(self, chunk: int, frame: Chunk, sent: tuple[ChunkCode, Buffer]) -> bool:
        """Average a chunk that the responder has answered; return False if this node refuses the answer.

        sent: this node's values of the chunk, as they were sent, and their code.
        """
        code, mine = sent
        averaged = self._averager.apply(
            code,
            chunk,
            frame.data,
            mine,
            lambda norms: self._chunk_check.check(chunk, norms, frame.scale),
        )
        if isinstance(averaged, Averaged):
            self.distance.add(averaged)
            self._grids.answered(chunk, averaged.largest)
            self.chunks[str(code)] += 1
            return True
        self._refuse(chunk, averaged)
        return False

    def _missed(self, chunk: int) -> None:
        """Record that a chunk was not averaged, as the models are too far apart for its code."""
        if chunk in self._by_checksum:
            self._averager.distances.checksum_differed(chunk)
            self.distance.add_unknown()
        self._grids.missed(chunk)
        self.chunks[MISSED] += 1

    async def _encode_in_turn(self, item: SendChunk) -> Message:
        """Wait for the throttle, then encode the chunk with its latest values."""
        if self._takes_turns:
            await self.wait_for_turn()
        return self._encode(item)

    def _encode(self, item: SendChunk) -> memoryview:
        """Encode a chunk's present values; quantized if `Open` says so, and the models are known to be close."""
        index, chunk = item.index, self.exchange.first + item.index
        code: Checksum | Modulo | None = None
        if self._may_skip_idle and chunk in self._averager.distances.idle:
            code = Checksum()
            self._by_checksum.add(chunk)
        else:
            self._averager.outer_step(chunk)
            if self._open.bits and (grid := self._grids.grid(chunk)) is not None:
                code = Modulo(grid, self._open.exchange_id, chunk)
        if code is not None:
            buffer = self._averager.snapshot(chunk, code, without_own=self._without_own)
            if math.isfinite(code.squares):  # else send it unquantized, so that the responder sees the bad values
                self.exchange.remember_sent(index, (code, buffer.payload))
                exponent = code.grid.exponent if isinstance(code, Modulo) else 0
                return buffer.message(index, item.applied_through, fixed_point=FixedPoint(exponent, code.check))
        buffer = self._averager.snapshot(chunk, self._codec, without_own=self._without_own)
        self.exchange.remember_sent(index, (self._codec, buffer.payload))
        return buffer.message(index, item.applied_through)


class Response(Conversation):
    """One inbound exchange; creating it makes the engine accept the exchange."""

    role = Role.RESPONDER

    def __init__(
        self,
        stream: Stream,
        open_: Open,
        open_bytes: int,
        averager: ChunkAverager,
        chunk_check: ChunkCheck,
        engine: ExchangeEngine[Undo],
        *,
        pace: ExchangeDeadlines,
        throttle: Throttle = UNLIMITED,
        without_own: bool = False,
    ) -> None:
        """`open_bytes`: size of the `Open` message.

        `without_own`: both sides leave out the buffers that each node keeps to itself.
        """
        super().__init__(stream, open_, averager, chunk_check, pace, throttle, max_waiting=MAX_WINDOW + 1)
        self.exchange: Responder[Undo, Message] = Responder(engine, open_, MAX_WINDOW, self._merge)
        self.bytes_received = open_bytes
        self.progress = open_.progress
        self._without_own = without_own

    async def run(self, accept: bytes) -> ExchangeEnd:
        """Answer chunks until `Close`; return how the exchange ended.

        If the stream breaks before, the journal keeps the chunks until `Reconcile` comes.
        """
        self._sender.put(accept)
        self._accepted_at = asyncio.get_running_loop().time()
        try:
            return await self._receive_all()
        finally:
            if not self.end.cause:
                await self._sender.finish()
            await self._sender.close()

    async def _receive(self) -> None:
        if self._takes_turns and 0 < self.exchange.applied < self.exchange.chunk_count:
            await self.wait_for_turn()
        await super()._receive()

    def _take(self, event: Frame | StreamEnded | StreamBroke) -> None:
        answer = self.exchange.take(event)
        if answer is not None and not self._sender.put(encode_frame(answer) if isinstance(answer, Abort) else answer):
            self._take(StreamBroke("the other node does not read the answers"))

    def _merge(self, chunk: int, frame: Chunk) -> Merged[Undo, Message] | AbortReason:
        """Average a received chunk; return the answer and how to undo it, or the reason to refuse the chunk."""
        theirs, code = frame.data, self._code_of(frame, chunk)
        if not isinstance(code, Checksum):
            self._averager.outer_step(chunk)
        buffer = self._averager.snapshot(chunk, code, without_own=self._without_own)
        mine = buffer.payload
        if isinstance(code, Checksum | Modulo) and frame.fixed_point is not None:
            if not math.isfinite(code.squares):
                return self._refuse(chunk, NonFinite(Side.OWN))
            if code.check != frame.fixed_point.check:  # the models are too far apart for these codes: average nothing
                self._note_missed(chunk, code)
                return Merged(Undo(chunk, code, theirs, mine, 0.0), buffer.message(frame.index, 0, TOO_FAR))
        averaged = self._averager.apply(
            code, chunk, theirs, mine, lambda norms: self._chunk_check.propose(chunk, norms)
        )
        if not isinstance(averaged, Averaged):
            return self._refuse(chunk, averaged)
        self.distance.add(averaged)
        return Merged(Undo(chunk, code, theirs, mine, averaged.scale), buffer.message(frame.index, 0, averaged.scale))

    def _note_missed(self, chunk: int, code: Checksum | Modulo) -> None:
        if isinstance(code, Modulo):
            self._averager.distances.missed(chunk, code.grid)
        else:
            self._averager.distances.checksum_differed(chunk)
            self.distance.add_unknown()

    def _code_of(self, frame: Chunk, chunk: int) -> ChunkCode:
        """Return the code in which a chunk was sent; the answer uses the same."""
        if frame.fixed_point is None:
            return self._codec
        if not len(frame.data):
            return Checksum()
        if not self._open.bits:
            raise WireError(f"chunk {frame.index} is quantized, but the Open message did not announce quantization")
        grid = Grid(self._open.bits, frame.fixed_point.exponent)
        return Modulo(grid, self._open.exchange_id, chunk, frame.data)
