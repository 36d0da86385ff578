"""Run either side of an exchange over a stream: receive messages within their deadlines, and report how it went."""

from __future__ import annotations

import asyncio
import math
from abc import ABC, abstractmethod
from typing import Any

import numpy as np

from adpsgd_node.codecs import codec_named
from adpsgd_node.core.exchange.chunk_check import ChunkCheck
from adpsgd_node.core.exchange.frame import Abort, AbortReason, Frame, Open
from adpsgd_node.core.exchange.guard import NormJump
from adpsgd_node.core.exchange.initiator import Initiator, StreamBroke, StreamEnded
from adpsgd_node.core.exchange.outcome import ExchangeEnd, Outcome, Role
from adpsgd_node.core.exchange.quarantine import Offence
from adpsgd_node.core.exchange.responder import Responder
from adpsgd_node.core.gain import GainSignal
from adpsgd_node.core.mismatch import unreadable
from adpsgd_node.core.progress import ProgressEntry
from adpsgd_node.daemon.exchange.chunk_averager import ChunkAverager, NonFinite, Side, offence_of
from adpsgd_node.daemon.exchange.exchange_report import Distance, ExchangeReport
from adpsgd_node.daemon.exchange.pace import ExchangeDeadlines
from adpsgd_node.daemon.exchange.sender import Sender
from adpsgd_node.daemon.exchange.throttle import Throttle
from adpsgd_node.errors import TransportError, WireError
from adpsgd_node.net.transport import Stream
from adpsgd_node.wire.framing import decode_frame


class Conversation(ABC):
    """This node's side of one exchange. Its attributes stay valid after the end."""

    role: Role
    exchange: Initiator[Any] | Responder[Any, Any]
    """The rules of this side."""

    def __init__(
        self,
        stream: Stream,
        open_: Open,
        averager: ChunkAverager,
        chunk_check: ChunkCheck,
        pace: ExchangeDeadlines,
        throttle: Throttle,
        *,
        max_waiting: int,
    ) -> None:
        """max_waiting: most messages that may wait to be sent."""
        self.distance = Distance()
        self.bytes_received = 0
        self.refused_side: Side | None = None
        """Whose values this node found not to be finite, and so refused to average; None: nobody's."""
        self.offence: Offence | None = None
        """The peer's chunk that this node refused, and why."""
        self.aborted: Abort | None = None
        """This node's chunk that the responder refused, and why."""
        self.progress: tuple[ProgressEntry, ...] = ()
        """Updates of the run's counters that came from the peer."""
        self.round = 0
        """The responder's round of D-PSGD; 0: none, or this node is the responder."""
        self.accept_signal: GainSignal | None = None
        """What the responder has sent for the gain."""
        self._peer = open_.responder if self.role is Role.INITIATOR else open_.initiator
        self._stream = stream
        self._open = open_
        self._averager = averager
        self._codec = codec_named(open_.codec)
        self._chunk_check = chunk_check
        self._pace = pace
        self._throttle = throttle
        self._turn_wait_s = 0.0
        """Time for which messages waited for their turn at the processors."""
        self._sender = Sender(
            stream, f"sender of exchange {open_.exchange_id}", max_waiting=max_waiting, throttle=throttle
        )

    @property
    def end(self) -> ExchangeEnd:
        """How the exchange ended; as broken if its task was cancelled."""
        return self.exchange.result or ExchangeEnd(
            Outcome.BROKEN, self.exchange.applied, cause="this node closed the connection"
        )

    def report(self, *, seconds: float, steps_during: int) -> ExchangeReport:
        """Return the report of the exchange, after its end."""
        end = self.end
        covers_all_chunks = not self._open.count  # else the chunks not exchanged may be any distance apart
        refused_as_non_finite = self.aborted is not None and self.aborted.reason is not AbortReason.NORM_JUMP
        signals = (self._open.gain, self.accept_signal)
        sent, received = signals if self.role is Role.INITIATOR else signals[::-1]
        return ExchangeReport(
            role=self.role,
            peer=self._peer,
            outcome=end.outcome,
            seconds=seconds,
            bytes_sent=self._sender.bytes_sent,
            bytes_received=self.bytes_received,
            upload_pause_s=self._sender.paused_s,
            turn_wait_s=self._turn_wait_s,
            steps_during=steps_during,
            distance=self.distance.relative,
            distance_after=self.distance.distance_after if covers_all_chunks else math.inf,
            moved=end.applied > 0,
            non_finite=self.refused_side is not None or refused_as_non_finite,
            offence=self.offence,
            abort=self.aborted,
            decline=end.decline,
            cause=end.cause,
            progress=self.progress,
            round=self.round,
            signal_sent=sent,
            signal_received=received,
        )

    def own_fault(self) -> int | None:
        """Return the index of this node's own chunk that is not finite, or None if there is none.

        If the responder claims that a chunk is not finite, this node checks its own values first.
        """
        if self.refused_side is Side.OWN:
            return self.exchange.first + self.exchange.applied
        if self.aborted is None or self.aborted.index >= self.exchange.chunk_count:
            return None
        chunk = self.exchange.first + self.aborted.index
        return None if np.isfinite(self._averager.view(chunk)).all() else chunk

    async def _wait_for_turn(self) -> None:
        """Wait until the next chunk may be processed."""
        began = asyncio.get_running_loop().time()
        await self._throttle.turn()
        self._turn_wait_s += asyncio.get_running_loop().time() - began

    @abstractmethod
    def _take(self, event: Frame | StreamEnded | StreamBroke) -> None:
        """Process a message or the end of the stream, and send what follows from it."""

    def _refuse(self, chunk: int, refused: NonFinite | NormJump) -> AbortReason:
        """Record why this node does not average a chunk; return the reason that a responder sends."""
        self.offence = offence_of(refused, chunk)
        if isinstance(refused, NormJump):
            return AbortReason.NORM_JUMP
        self.refused_side = refused.side
        return AbortReason.NON_FINITE_OWN if refused.side is Side.OWN else AbortReason.NON_FINITE_THEIRS

    async def _receive_all(self) -> ExchangeEnd:
        """Process messages until the exchange has ended; return how."""
        try:
            async with self._pace:
                while self.exchange.result is None:
                    await self._receive()
                    if failure := self._sender.failure:
                        self._take(StreamBroke(failure))
        except TimeoutError:
            self._take(StreamBroke(self._pace.deadline_missed()))
        end = self.end
        if end.outcome is Outcome.COMPLETE:
            self._pace.completed(self.bytes_received)
        return end

    async def _receive(self) -> None:
        """Receive and process one message."""
        try:
            self._pace.expect_message()
            message = await self._stream.receive()
            self._pace.message_received()
            if message is None:
                self._take(StreamEnded())
            else:
                self.bytes_received += len(message)
                self._take(decode_frame(message))
        except TransportError as error:
            self._take(StreamBroke(str(error)))
        except WireError as error:
            self._take(StreamBroke(unreadable(error, self._peer.name)))
