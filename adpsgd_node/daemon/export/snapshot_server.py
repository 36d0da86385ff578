"""Copy this node's parameters at one moment, and send the copy to the node that averages the models for an export.

First no exchange begins any more, and those under way end: then no parameters move between the nodes. As long as this
holds on all nodes, it does not matter when each of them is copied, since its parameters change only by its own steps.
So the trainer is paused only for its own copy, between two steps, and exchanges resume as soon as that is made: the
node then exchanges with others that have been copied too, and the rest decline.
"""

from __future__ import annotations

import asyncio
import contextlib
import zlib
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass
from functools import partial

import numpy as np

from adpsgd_node.core.joining.mismatch import protocols_differ
from adpsgd_node.core.membership.packet import Refusal, RefusalReason
from adpsgd_node.daemon.checkpoint.checkpoint_writer import ModelContext
from adpsgd_node.daemon.exchange.exchange_io import ExchangeIO
from adpsgd_node.daemon.joining.transfer import REQUEST_TIMEOUT_S, ChunkStream
from adpsgd_node.daemon.runtime.task import in_thread
from adpsgd_node.errors import ExportError, WireError
from adpsgd_node.ids import PROTOCOL_VERSION, NodeId, RunId
from adpsgd_node.model_buffer import ModelBuffer
from adpsgd_node.model_buffer.base import Vector
from adpsgd_node.model_buffer.layout import Layout
from adpsgd_node.net.transport import Stream, broken_after, check_caller_name
from adpsgd_node.telemetry.log import EventLog
from adpsgd_node.wire.model import FetchChunk
from adpsgd_node.wire.snapshot import SnapshotNext, SnapshotRequest, SnapshotState, decode_snapshot, encode_snapshot

FINISH_S = 2.0
"""Time that running exchanges have to end by themselves; then they are broken off, and reconciled."""
STEP_PART = 0.9
"""Part of the remaining time in which a step has to end: the rest is needed to report that none did."""

NO_MODEL = "its script is not training at the moment; try again once the script trains"
"""Why a node without a model takes no part: its script has not joined yet, or starts again."""


class SnapshotServer:
    """The server side of an export. Calls no other node (invariant 3)."""

    def __init__(
        self,
        run_id: RunId,
        model_buffer: Callable[[], ModelBuffer | None],
        exchange_pause: ExchangePause,
        is_member: Callable[[NodeId], bool],
        afford: Callable[[int], Awaitable[None]],
    ) -> None:
        """`afford` waits until that many bytes may be sent: the byte budget is shared with joining nodes."""
        self._run_id = run_id
        self._model_buffer = model_buffer
        self._exchange_pause = exchange_pause
        self._is_member = is_member
        self._afford = afford
        self._log = EventLog("export")

    async def serve(self, stream: Stream) -> None:
        """Pause this node's exchanges, copy its parameters and send the copy, each when the caller asks for it."""
        request = await _next(stream, REQUEST_TIMEOUT_S)
        if request is None:
            return
        if not isinstance(request, SnapshotRequest):
            raise WireError(f"expected SnapshotRequest as the first frame, got {type(request).__name__}")
        check_caller_name(request.source.name)
        refusal = self._refusal(request)
        if refusal is None:
            try:
                await self._serve_stages(stream, request)
            except ExportError as error:
                refusal = Refusal(RefusalReason.FULL, str(error))
        if refusal is not None:
            await ChunkStream(stream).send(encode_snapshot(SnapshotState(refusal=refusal)))

    async def _serve_stages(self, stream: Stream, request: SnapshotRequest) -> None:
        """Pause exchanges; copy the model and resume exchanges; send the copy. The caller requests each stage.

        Returns early if the caller ends the stream. Exchanges resume after `hold_s` at the latest.
        """
        hold_s, keep_s = request.hold_ms / 1000, request.keep_ms / 1000
        answer = ChunkStream(stream)
        async with self._exchange_pause.pause(hold_s):
            await answer.send(encode_snapshot(self._snapshot_state()))
            if await _next(stream, hold_s) is None:
                return
            copied = await self._exchange_pause.copy()
            self._log.info(
                f"copied this node's model for {request.source.name}, which exports the average of all models; "
                "training goes on",
                by=request.source,
                step=copied.step,
            )
            await answer.send(encode_snapshot(self._snapshot_state(copied)))
            if await _next(stream, keep_s) is None:
                return
            async with asyncio.timeout(keep_s):
                await self._send_copy(answer, copied)

    async def _send_copy(self, answer: ChunkStream, copied: Copy) -> None:
        """Send the copy chunk by chunk, and the trailer."""
        for index, (start, stop) in enumerate(copied.layout.chunks):
            data = copied.values[start:stop].data.cast("B")
            await self._afford(len(data))
            await answer.send_chunk(FetchChunk(index, await in_thread(partial(zlib.crc32, data)), data))
        await answer.send_trailer()

    def _snapshot_state(self, copied: Copy | None = None) -> SnapshotState:
        """Return the message that a stage is complete. copied: the copy, once it is made."""
        model_buffer = self._model_buffer()
        layout = copied.layout if copied else model_buffer.layout if model_buffer else None
        return SnapshotState(
            chunk_count=len(layout.chunks) if layout else 0,
            chunk_bytes=layout.chunk_bytes if layout else 0,
            step=copied.step if copied else 0,
            samples=copied.samples if copied else 0,
        )

    def _refusal(self, request: SnapshotRequest) -> Refusal | None:
        """Return why this node cannot take part in the export; None: it can."""
        model_buffer = self._model_buffer()
        if request.protocol != PROTOCOL_VERSION:
            detail = protocols_differ("it", request.source.name, request.protocol)
            return Refusal(RefusalReason.PROTOCOL, detail)
        if request.run_id != self._run_id:
            return Refusal(RefusalReason.RUN, f"it trains run {self._run_id!r}, not {request.run_id!r}")
        if not self._is_member(request.source):
            return Refusal(RefusalReason.FULL, f"it has not heard of {request.source.name} yet: try again in a moment")
        if model_buffer is None:
            return Refusal(RefusalReason.FULL, NO_MODEL)
        if request.schema != model_buffer.layout.schema:
            return Refusal(RefusalReason.SCHEMA, "it trains a different model")
        return None


async def _next(stream: Stream, timeout_s: float) -> SnapshotRequest | SnapshotNext | None:
    """Wait for the caller's next request; None: it has no more."""
    async with broken_after(timeout_s, "the node that exports sent nothing"):
        message = await stream.receive()
    if message is None:
        return None
    frame = decode_snapshot(message)
    if not isinstance(frame, SnapshotRequest | SnapshotNext):
        raise WireError(f"expected SnapshotRequest, got {type(frame).__name__}")
    return frame


@dataclass(frozen=True, slots=True)
class Copy:
    """The parameters of one node between two of its steps."""

    layout: Layout
    values: Vector
    """In the layout of the model buffer, padding included."""
    step: int
    samples: int


class ExchangePause:
    """One node's part in an export; there is one export at a time."""

    def __init__(self, context: ModelContext, engine: Callable[[], ExchangeIO], wake: Callable[[], None]) -> None:
        """`wake` makes a waiting trainer read the model buffer's header."""
        self._context = context
        self._engine = engine
        self._wake = wake
        self._number = 0
        """Number of the last copy for which the trainer was asked to pause."""
        self._in_use = False
        """Whether an export is using this object."""
        self._resume_timer: asyncio.TimerHandle | None = None
        """Resumes exchanges when the time of the export is over; None: they are not paused."""
        self._paused_since = 0.0
        """Loop time at which exchanges were last paused."""
        self._rested_at = 0.0
        """Loop time from which exchanges may be paused again: they run for at least as long as they were paused."""

    @property
    def active(self) -> bool:
        """Whether no exchange may begin."""
        return self._resume_timer is not None

    async def wait_until_resumed(self) -> None:
        """Wait until exchanges may begin."""
        await self._context.watch.until(lambda: not self.active)

    @contextlib.asynccontextmanager
    async def pause(self, limit_s: float) -> AsyncIterator[None]:
        """Begin no exchange for at most `limit_s`; the body runs once none is under way.

        Raises `ExportError` when this is not possible.
        """
        if self._in_use:
            raise ExportError("another export is already running: try again in a moment")
        self._in_use = True
        try:
            await self._pause_exchanges(limit_s)
            yield
        finally:
            self._resume_exchanges()
            self._in_use = False

    async def copy(self) -> Copy:
        """Wait for the end of a step, copy the parameters, and resume exchanges. Only within `pause`.

        Raises `ExportError` when no step ends in time, or exchanges have resumed meanwhile.
        """
        model_buffer = self._context.training.model_buffer
        self._check(model_buffer)
        assert model_buffer is not None, "pause() comes first"
        assert self._resume_timer is not None, "pause() comes first"
        limit_s = STEP_PART * max(0.0, self._resume_timer.when() - asyncio.get_running_loop().time())
        try:
            # Written to before the trainer is paused, so that the system has provided the memory by then.
            values = await in_thread(lambda: np.full(model_buffer.layout.elements, 0, np.float32))
        except MemoryError:
            raise ExportError("the machine has too little free memory for a copy of the model") from None
        self._number += 1
        model_buffer.header.pause = self._number
        try:
            async with asyncio.timeout(limit_s):
                step, samples = await self._copy(model_buffer, values)
        except TimeoutError:
            busy = model_buffer.header.busy
            doing = f", busy with {busy}" if busy else ""
            raise ExportError(
                f"its script finished no step within {limit_s:.3g} s{doing}: run the export again with a larger "
                "--timeout"
            ) from None
        finally:
            model_buffer.header.pause = 0
            self._wake()
        self._resume_exchanges()
        return Copy(model_buffer.layout, values, step, samples)

    async def _pause_exchanges(self, limit_s: float) -> None:
        """Begin no more exchanges, and wait until none is under way. Raises `ExportError` if that takes too long."""
        loop = asyncio.get_running_loop()
        if not self._context.training.has_model:
            raise ExportError(NO_MODEL)
        if why := self._context.why_unusable():
            raise ExportError(why)
        await asyncio.sleep(max(0.0, self._rested_at - loop.time()))  # nodes train for a while between two exports
        self._paused_since = loop.time()
        self._resume_timer = loop.call_later(limit_s, self._resume_exchanges)
        engine = self._engine()
        engine.paused = True
        finish_s = min(FINISH_S, limit_s / 2)
        if not await engine.wait_until_quiet(finish_s):
            engine.break_off()
            if not await engine.wait_until_quiet(limit_s - finish_s):
                raise ExportError(f"it could not finish averaging with other nodes within {limit_s:g} s")
        self._check(self._context.training.model_buffer)

    async def _copy(self, model_buffer: ModelBuffer, values: Vector) -> tuple[int, int]:
        """Copy the view while nothing changes it: the trainer is paused, or none makes steps.

        Returns the steps and samples that the copy contains.
        """
        number, header = self._number, model_buffer.header

        def trainer_stands_still() -> bool:
            return header.paused == number or not self._context.attached()

        while True:
            await self._context.watch.until(lambda: trainer_stands_still() or self._why_not(model_buffer) != "")
            self._check(model_buffer)
            for chunk, (start, stop) in enumerate(model_buffer.layout.chunks):
                part = values[start:stop]
                view = (self._context.training.result or model_buffer).read_view(chunk, part)
                if view.ctypes.data != part.ctypes.data:
                    np.copyto(part, view)
                await asyncio.sleep(0)  # the loop may answer pings
            self._check(model_buffer)
            if trainer_stands_still():  # otherwise a script has begun to make steps meanwhile
                return self._context.training.progress()

    def _check(self, model_buffer: ModelBuffer | None) -> None:
        """Raise `ExportError` if a copy of this model buffer would not match those of the other nodes."""
        if why := self._why_not(model_buffer):
            raise ExportError(why)

    def _why_not(self, model_buffer: ModelBuffer | None) -> str:
        """Return why a copy would not match those of the other nodes; empty if it would."""
        if self._engine().stopping:
            return "it is leaving the run"
        if model_buffer is None or self._context.training.model_buffer is not model_buffer:
            return NO_MODEL
        late = "it could not wait longer for the other nodes: run the export again with a larger --timeout"
        return "" if self.active else late

    def _resume_exchanges(self) -> None:
        """Resume exchanges if they are paused."""
        if self._resume_timer is None:
            return
        self._resume_timer.cancel()
        self._resume_timer = None
        now = asyncio.get_running_loop().time()
        self._rested_at = now + (now - self._paused_since)
        self._engine().paused = False
        self._context.watch.notify()
