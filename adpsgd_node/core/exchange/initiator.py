"""Run the initiator's side of one exchange: which chunk to send, what to apply of the answers, and when to close.

    OPENING --Accept--> STREAMING --last chunk applied, or Abort, or a refused chunk--> CLOSING --clean end--> over
    OPENING --Decline--> over
    any of these --stream broken or message out of order--> over, with the outcome BROKEN

After BROKEN, `Reconcile` tells the responder what was applied. But if no chunk was sent, the responder has applied
nothing, and the outcome is UNREACHABLE.

Chunks may be sent right after `Open`, before it is accepted (`begin`). This saves a round trip, but wastes bytes if the
exchange is declined.

An exchange may cover only a part of the model; `chunks_of_exchange` chooses that part.

This module has no clock and does no I/O. Its owner sends what `begin` and `take` return, in order.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Generic, TypeVar

from adpsgd_node.core.exchange.chunk_check import TOO_FAR
from adpsgd_node.core.exchange.frame import (
    Abort,
    Accept,
    Chunk,
    Decline,
    DeclineReason,
    ExchangeEnd,
    Frame,
    Open,
    Outcome,
)
from adpsgd_node.core.joining.mismatch import unreadable

Sent = TypeVar("Sent")

GOLDEN = (math.sqrt(5) - 1) / 2
"""Multiples of this, modulo 1, fill the range from 0 to 1 evenly, however many there are."""


class InitiatorState(enum.Enum):
    OPENING = "opening"
    STREAMING = "streaming"
    CLOSING = "closing"


@dataclass(frozen=True, slots=True)
class SendChunk:
    index: int
    applied_through: int


@dataclass(frozen=True, slots=True)
class SendClose:
    applied_through: int


@dataclass(frozen=True, slots=True)
class StreamBroke:
    cause: str


@dataclass(frozen=True, slots=True)
class StreamEnded:
    """The other node closed its side of the stream in order."""


class Initiator(Generic[Sent]):
    """One exchange that this node started, with at most `window` chunks unanswered.

    Chunks are numbered from 0. For a part of the model, or pieces that are accepted, number 0 has the index `first`
    in the model. Pass each chunk's value to `remember_sent` before its answer can arrive.
    """

    def __init__(
        self,
        open_: Open,
        window: int,
        apply: Callable[[int, Chunk, Sent], bool],
        missed: Callable[[int], None] = lambda _: None,
    ) -> None:
        """apply: moves a chunk of the model from the value sent towards the answer; returns False if it refuses to.

        missed: called with a chunk whose codes did not fit, so that neither side has moved it.
        """
        self.state = InitiatorState.OPENING
        self.applied = 0
        """Chunks [0, applied) have been applied on this side."""
        self.first = 0
        self.chunk_count = open_.chunk_count
        self.result: ExchangeEnd | None = None
        """How the exchange ended; None: it runs."""
        self._open = open_
        self._window = window
        self._apply = apply
        self._missed = missed
        self._requested = 0
        """The owner was told to send chunks [0, requested)."""
        self._sent: dict[int, Sent] = {}

    def remember_sent(self, index: int, snapshot: Sent) -> None:
        """Store the value that was sent. The delta is computed from it, even if the chunk changes meanwhile."""
        self._sent[index] = snapshot

    def begin(self) -> tuple[SendChunk | SendClose, ...]:
        """Return what to send right after `Open`, to a responder that is expected to accept it."""
        return self._fill_window()

    def take(self, event: Frame | StreamBroke | StreamEnded) -> tuple[SendChunk | SendClose, ...]:
        """Process a message or the end of the stream; return what to send. `result` is set when all is over."""
        if self.result is not None:
            return ()
        match event:  # the most frequent events first
            case Chunk(index) if self.state is InitiatorState.STREAMING and self.applied == index < self._requested:
                return self._answered(event)
            case StreamBroke(cause):
                return self._broken(cause)
            case StreamEnded() if self.state is InitiatorState.CLOSING:
                complete = self.applied == self.chunk_count
                return self._end(Outcome.COMPLETE if complete else Outcome.PARTIAL)
            case StreamEnded():
                return self._broken(
                    f"the other node closed the connection before the exchange was complete (while {self.state.value})"
                )
            case Accept() if self.state is InitiatorState.OPENING:
                self.state = InitiatorState.STREAMING
                if event.pieces or not self._open.pieces:  # else the responder expects all whole chunks
                    self.first, self.chunk_count = self._open.spans.start, len(self._open.spans)
                return self._fill_window() if self.chunk_count else self._close()
            case Decline() if self.state is InitiatorState.OPENING:
                temporary = event.reason in (DeclineReason.BUSY, DeclineReason.SETTLED, DeclineReason.STALE)
                return self._end(Outcome.DECLINED if temporary else Outcome.REFUSED, decline=event)
            case Abort() if self.state is InitiatorState.STREAMING:
                return self._close()
            case Chunk() | Abort() if self.state is InitiatorState.CLOSING:
                return ()  # the answer to a chunk sent before closing: it is no longer applied
            case _:
                return self._broken(unreadable(f"unexpected {type(event).__name__} message while {self.state.value}"))

    def _answered(self, chunk: Chunk) -> tuple[SendChunk | SendClose, ...]:
        """Apply this node's half of one answered chunk; return what to send next."""
        if chunk.index not in self._sent:
            return self._broken(f"chunk {chunk.index} was answered before it was sent")
        sent, index = self._sent.pop(chunk.index), self.first + chunk.index
        if chunk.scale == TOO_FAR:  # the models differ by more than the codes can tell: neither side moves the chunk
            self._missed(index)
        elif not self._apply(index, chunk, sent):
            return self._close()
        self.applied += 1
        return self._close() if self.applied == self.chunk_count else self._fill_window()

    def _fill_window(self) -> tuple[SendChunk, ...]:
        first, last = self._requested, min(self.chunk_count, self.applied + self._window)
        self._requested = max(first, last)
        return tuple(SendChunk(index, self.applied) for index in range(first, last))

    def _close(self) -> tuple[SendClose, ...]:
        self.state = InitiatorState.CLOSING
        return (SendClose(self.applied),)

    def _broken(self, cause: str) -> tuple[()]:
        return self._end(Outcome.BROKEN if self._requested else Outcome.UNREACHABLE, cause=cause)

    def _end(self, outcome: Outcome, *, decline: Decline | None = None, cause: str = "") -> tuple[()]:
        self.result = ExchangeEnd(outcome, self.applied, decline, cause)
        return ()


def chunks_of_exchange(fraction: float, chunks: int, exchange_id: int) -> range:
    """Return the chunks that a node's exchange with this id covers.

    fraction: the part of the model to exchange. chunks: number of chunks in the whole model. The result is contiguous,
    so two numbers describe it. Over many exchanges each chunk comes up about equally often.
    """
    count = max(1, round(fraction * chunks))
    parts = -(-chunks // count)
    first = min(int(parts * (exchange_id * GOLDEN % 1.0)) * count, chunks - count)
    return range(first, first + count)
