"""Run one exchange as its responder: the stream, codecs and deadlines around `core.exchange.responder`.

Nothing here calls other nodes (invariant 3).
"""

from __future__ import annotations

import math

from adpsgd_node.codecs import ChunkCode
from adpsgd_node.codecs.modulo import Modulo
from adpsgd_node.core.exchange.chunk_check import ChunkCheck
from adpsgd_node.core.exchange.clip import TOO_FAR
from adpsgd_node.core.exchange.engine import ExchangeEngine
from adpsgd_node.core.exchange.frame import Abort, AbortReason, Chunk, Frame, Open
from adpsgd_node.core.exchange.grid import Grid
from adpsgd_node.core.exchange.initiator import StreamBroke, StreamEnded
from adpsgd_node.core.exchange.outcome import ExchangeEnd, Role
from adpsgd_node.core.exchange.responder import Merged, Responder
from adpsgd_node.daemon.exchange.chunk_averager import Averaged, ChunkAverager, NonFinite, Side
from adpsgd_node.daemon.exchange.conversation import Conversation
from adpsgd_node.daemon.exchange.pace import ExchangeDeadlines
from adpsgd_node.daemon.exchange.throttle import UNLIMITED, Throttle
from adpsgd_node.daemon.exchange.undo import Undo
from adpsgd_node.errors import WireError
from adpsgd_node.net.transport import Message, Stream
from adpsgd_node.wire.framing import encode_frame
from adpsgd_node.wire.limits import MAX_WINDOW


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
        try:
            return await self._receive_all()
        finally:
            if not self.end.cause:
                await self._sender.finish()
            await self._sender.close()

    async def _receive(self) -> None:
        if self.exchange.applied < self.exchange.chunk_count:
            await self._wait_for_turn()
        await super()._receive()

    def _take(self, event: Frame | StreamEnded | StreamBroke) -> None:
        answer = self.exchange.take(event)
        if answer is not None and not self._sender.put(encode_frame(answer) if isinstance(answer, Abort) else answer):
            self._take(StreamBroke("the other node does not read the answers"))

    def _merge(self, chunk: int, frame: Chunk) -> Merged[Undo, Message] | AbortReason:
        """Average a received chunk; return the answer and how to undo it, or the reason to refuse the chunk."""
        theirs, code = frame.data, self._code_of(frame, chunk)
        buffer = self._averager.snapshot(chunk, code, without_own=self._without_own)
        mine = buffer.payload
        if isinstance(code, Modulo) and frame.fixed_point is not None:
            if not math.isfinite(code.squares):
                return self._refuse(chunk, NonFinite(Side.OWN))
            if code.check != frame.fixed_point.check:  # the models are too far apart for these codes: average nothing
                self._averager.distances.missed(chunk)
                return Merged(Undo(chunk, code, theirs, mine, 0.0), buffer.message(frame.index, 0, TOO_FAR))
        averaged = self._averager.apply(
            code, chunk, theirs, mine, lambda norms: self._chunk_check.propose(chunk, norms)
        )
        if not isinstance(averaged, Averaged):
            return self._refuse(chunk, averaged)
        self.distance.add(averaged)
        return Merged(Undo(chunk, code, theirs, mine, averaged.scale), buffer.message(frame.index, 0, averaged.scale))

    def _code_of(self, frame: Chunk, chunk: int) -> ChunkCode:
        """Return the code in which a chunk was sent; the answer uses the same."""
        if frame.fixed_point is None:
            return self._codec
        if not self._open.bits:
            raise WireError(f"chunk {frame.index} is quantized, but the Open message did not announce quantization")
        grid = Grid(self._open.bits, frame.fixed_point.exponent)
        return Modulo(grid, self._open.exchange_id, chunk, frame.data)
