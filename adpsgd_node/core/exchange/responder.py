"""Run the responder's side of one exchange: average the chunks in order, journal each, and answer with earlier values.

    STREAMING --Close--> over                     (what the initiator did not apply is undone)
    STREAMING --a chunk is refused--> ABORTING --Close--> over
    either --stream broken or message out of order--> over, with the outcome BROKEN (the journal waits for `Reconcile`)

This module has no clock and does no I/O. `core.exchange.engine` decides whether an `Open` is accepted at all. The
snapshot, the averaging and the journal entry of a chunk happen in one call, so inbound exchanges never see each other's
unfinished work.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Generic, TypeVar

from adpsgd_node.core.exchange.engine import ExchangeEngine
from adpsgd_node.core.exchange.frame import Abort, AbortReason, Chunk, Close, ExchangeEnd, Frame, Open, Outcome
from adpsgd_node.core.exchange.initiator import StreamBroke, StreamEnded
from adpsgd_node.core.joining.mismatch import unreadable

Undo = TypeVar("Undo")
Answer = TypeVar("Answer")


@dataclass(frozen=True, slots=True)
class Merged(Generic[Undo, Answer]):
    """The result of averaging one chunk."""

    undo: Undo
    """Undoes the averaging."""
    answer: Answer
    """The chunk before averaging, as it is sent to the initiator."""


class Responder(Generic[Undo, Answer]):
    """One exchange that a peer started, with at most `max_window` chunks unacknowledged.

    Creating it makes the engine accept the exchange.
    """

    def __init__(
        self,
        engine: ExchangeEngine[Undo],
        open_: Open,
        max_window: int,
        merge: Callable[[int, Chunk], Merged[Undo, Answer] | AbortReason],
    ) -> None:
        """merge: takes a snapshot of a chunk and averages it with the received one, or returns why it refuses to."""
        self.key = engine.accept(open_)
        self.applied = 0
        """Chunks [0, applied) have been averaged on this side."""
        self.first = open_.spans.start
        """The chunk or piece of the model that has number 0 in this exchange."""
        self.chunk_count = len(open_.spans)
        self.result: ExchangeEnd | None = None
        """How the exchange ended; None: it runs."""
        self._engine = engine
        self._merge = merge
        self._max_window = max_window
        self._acknowledged = 0
        self._aborting = False

    def take(self, event: Frame | StreamBroke | StreamEnded) -> Answer | Abort | None:
        """Process a message or the end of the stream; return what to send. `result` is set when all is over."""
        if self.result is not None:
            return None
        if not isinstance(event, StreamBroke) and not self._engine.journal.is_open(self.key):
            # its `Reconcile` arrived before the end of the stream: apply nothing more
            event = StreamBroke("reconciled while it ran")
        match event:  # the most frequent events first
            case Chunk() if self._aborting:
                pass  # sent before the initiator received the `Abort`
            case Chunk():
                if not (wrong := self._out_of_order(event)):
                    return self._average(event)
                self._broke(unreadable(wrong))
            case Close(applied_through) if self._acknowledged <= applied_through <= self.applied:
                self._engine.close(self.key, applied_through)
                complete = applied_through == self.chunk_count
                self.result = ExchangeEnd(Outcome.COMPLETE if complete else Outcome.PARTIAL, self.applied)
            case Close(applied_through):
                expected = f"{self._acknowledged} to {self.applied}"
                self._broke(unreadable(f"closed after {applied_through} chunks, expected {expected}"))
            case StreamBroke(cause):
                self._broke(cause)
            case StreamEnded():
                self._broke("the other node closed the connection before the exchange was complete")
            case _:
                state = "aborting" if self._aborting else "streaming"
                self._broke(unreadable(f"unexpected {type(event).__name__} message while {state}"))
        return None

    def _out_of_order(self, chunk: Chunk) -> str:
        """Return why a chunk must not be averaged now: it is not the next one, or too many before are not acknowledged.

        Empty if it may be averaged.
        """
        index, through = chunk.index, chunk.applied_through
        if index != self.applied or index >= self.chunk_count:
            return f"unexpected chunk {index}: {self.applied} of {self.chunk_count} are averaged"
        if not self._acknowledged <= through <= self.applied:
            return f"{through} chunks acknowledged, expected {self._acknowledged} to {self.applied}"
        if index - through >= self._max_window:
            return f"{index - through + 1} unacknowledged chunks, more than {self._max_window}"
        return ""

    def _average(self, chunk: Chunk) -> Answer | Abort:
        """Average a received chunk; return this node's earlier values, or that the chunk is refused."""
        self._acknowledged = chunk.applied_through
        self._engine.journal.acknowledge(self.key, self._acknowledged)
        merged = self._merge(self.first + chunk.index, chunk)
        if isinstance(merged, AbortReason):
            self._aborting = True
            return Abort(merged, chunk.index)
        self._engine.journal.record(self.key, chunk.index, merged.undo)
        self.applied += 1
        return merged.answer

    def _broke(self, cause: str) -> None:
        self.result = ExchangeEnd(Outcome.BROKEN, self.applied, cause=cause)
