"""Carry the messages of one exchange over a stream, in the same way for its initiator and its responder.

`Conversation` receives messages within their deadlines, and reports how the exchange went. `Sender` sends messages in
order: at once if the stream has room, otherwise from a background task.
"""

from __future__ import annotations

import asyncio
import math
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Any

import numpy as np

from adpsgd_node.codecs import codec_named
from adpsgd_node.core.exchange.chunk_check import ChunkCheck, NormJump
from adpsgd_node.core.exchange.frame import Abort, AbortReason, ExchangeEnd, Frame, Open, Outcome, Role
from adpsgd_node.core.exchange.initiator import Initiator, StreamBroke, StreamEnded
from adpsgd_node.core.exchange.quarantine import Offence
from adpsgd_node.core.exchange.responder import Responder
from adpsgd_node.core.gain.signal import GainSignal
from adpsgd_node.core.joining.mismatch import unreadable
from adpsgd_node.core.run.progress import ProgressEntry
from adpsgd_node.daemon.exchange.chunk_averager import ChunkAverager, NonFinite, Side, offence_of
from adpsgd_node.daemon.exchange.exchange_report import Distance, ExchangeReport
from adpsgd_node.daemon.exchange.pace import ExchangeDeadlines
from adpsgd_node.daemon.exchange.throttle import Throttle
from adpsgd_node.daemon.runtime.task import end
from adpsgd_node.errors import StreamBrokenError, TransportError, WireError
from adpsgd_node.net.transport import Message, Stream
from adpsgd_node.wire.framing import decode_frame

LAST_WRITE_S = 0.2
"""How long the last write of a successful stream may take. It is not cancelled at once, as gRPC never frees the memory
of a cancelled write: at two a second that leaks 70 KB a minute."""

FEW_CHUNKS = 4
"""The exchange of a model of at most so many chunks waits for the processors only before it begins. It needs little of
their time, and waits in its middle would make its values old, and the link look slow."""

Later = Callable[[], Awaitable[Message]]
"""Creates a message, after all messages before it were sent."""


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
        self._takes_turns = len(averager.spans) - averager.pieces > FEW_CHUNKS
        """Whether each message waits for its turn at the processors."""
        self._accepted_at: float | None = None
        """When the responder accepted, plus the time of this node's waits since then."""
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
            transfer_s=seconds if self._accepted_at is None else asyncio.get_running_loop().time() - self._accepted_at,
            bytes_sent=self._sender.bytes_sent,
            bytes_received=self.bytes_received,
            upload_pause_s=self._sender.paused_s,
            turn_wait_s=self._turn_wait_s,
            steps_during=steps_during,
            distance=self.distance.relative,
            distance_after=self.distance.distance_after if covers_all_chunks else math.inf,
            exact=self._codec.is_native_fp32 and not self._open.bits,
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
            return self._averager.spans[self.exchange.first + self.exchange.applied].chunk
        if self.aborted is None or self.aborted.index >= self.exchange.chunk_count:
            return None
        chunk = self._averager.spans[self.exchange.first + self.aborted.index].chunk
        return None if np.isfinite(self._averager.view(chunk)).all() else chunk

    async def wait_for_turn(self, *, to_answer: bool = False) -> None:
        """Wait until the next chunk may be processed; with `to_answer`, until a peer's exchange may begin."""
        began = asyncio.get_running_loop().time()
        await (self._throttle.turn_to_answer() if to_answer else self._throttle.turn())
        waited_s = asyncio.get_running_loop().time() - began
        self._turn_wait_s += waited_s
        if self._accepted_at is not None:
            self._accepted_at += waited_s

    @abstractmethod
    def _take(self, event: Frame | StreamEnded | StreamBroke) -> None:
        """Process a message or the end of the stream, and send what follows from it."""

    def _refuse(self, chunk: int, refused: NonFinite | NormJump) -> AbortReason:
        """Record why this node does not average a chunk; return the reason that a responder sends."""
        self.offence = offence_of(refused, self._averager.spans[chunk].chunk)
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
            self._pace.completed(self.bytes_received, self._turn_wait_s)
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


class Sender:
    """Sends the messages of one side of an exchange."""

    def __init__(self, stream: Stream, name: str, *, max_waiting: int, throttle: Throttle) -> None:
        """`max_waiting`: longest queue of waiting messages."""
        self.bytes_sent = 0
        self.paused_s = 0.0
        """Time for which the bandwidth limit kept messages from being sent."""
        self._stream = stream
        self._name = name
        self._max_waiting = max_waiting
        self._throttle = throttle
        self._waiting: deque[tuple[Message | Later, bool]] = deque()
        """Messages that were not sent yet, each with whether it is the last of the stream."""
        self._wakeup: asyncio.Future[None] | None = None
        """The task waits for this while it has nothing to send."""
        self._finishing = False
        """Whether the task ends as soon as nothing waits."""
        self._pause_s = 0.0
        """Pause before the next message, in seconds."""
        self._task: asyncio.Task[None] | None = None
        """Sends the waiting messages; started when the stream first had no room for a message."""

    @property
    def idle(self) -> bool:
        """Whether all messages so far were handed to the stream."""
        return self._task is None or (self._wakeup is not None and not self._wakeup.done())

    @property
    def failure(self) -> str:
        """Why sending has failed; empty: it has not."""
        task = self._task
        if task is None or not task.done() or task.cancelled():
            return ""
        error = task.exception()
        return "" if error is None else str(error) or type(error).__name__

    def put(self, item: Message | Later, *, last: bool = False) -> bool:
        """Send a message, or queue it; return False if the queue is full. `last`: no message follows."""
        if self.idle and isinstance(item, (bytes, memoryview)) and self._stream.send_now(item, last=last):
            self._pause_s += self._count(item)
            if not self._pause_s:
                return True  # else the task below keeps the pause before the next message
        elif len(self._waiting) >= self._max_waiting:
            return False
        else:
            self._waiting.append((item, last))
        if self._task is None:
            self._task = asyncio.create_task(self._throttle.meter(self._send_all()), name=self._name)
        self._wake()
        return True

    async def finish(self) -> bool:
        """Send the waiting messages, for `LAST_WRITE_S` at most; return whether all were sent."""
        if self._task is None:
            return True
        self._finishing = True
        self._wake()
        if not self._task.done():
            await asyncio.wait({self._task}, timeout=LAST_WRITE_S)
        return self._task.done()

    async def close(self) -> None:
        """Stop sending, and drop the waiting messages."""
        if self._task is not None:
            await end(self._task)

    async def _send_all(self) -> None:
        """Send waiting messages in order, until the last of the stream, or until none waits and `finish` was called."""
        while True:
            while self._pause_s:
                pause_s, self._pause_s = self._pause_s, 0.0
                await asyncio.sleep(pause_s)  # keeps to the bandwidth limit
                self.paused_s += pause_s
            if not self._waiting:
                if self._finishing:
                    return
                self._wakeup = asyncio.get_running_loop().create_future()
                await self._wakeup
                continue
            item, last = self._waiting.popleft()
            message = item if isinstance(item, (bytes, memoryview)) else await item()
            try:
                await self._stream.send(message)
                self._pause_s = self._count(message)
                if last:
                    await self._stream.end()
                    return
            except StreamBrokenError:
                self._stream.cancel()  # wakes the receiver, which reports the error
                raise

    def _count(self, message: Message) -> float:
        """Count the bytes of a sent message; return how long to pause after it, in seconds."""
        self.bytes_sent += len(message)
        return self._throttle.pause_s(len(message))

    def _wake(self) -> None:
        if self._wakeup is not None and not self._wakeup.done():
            self._wakeup.set_result(None)
