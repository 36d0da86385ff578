"""Send a copy of this node's parameters to the node that averages the models for an export."""

from __future__ import annotations

import asyncio
import zlib
from collections.abc import Awaitable, Callable
from functools import partial

from adpsgd_node.core.membership.packet import Refusal, RefusalReason
from adpsgd_node.daemon.export.exchange_pause import NO_MODEL, Copy, ExchangePause
from adpsgd_node.daemon.joining.transfer import REQUEST_TIMEOUT_S, ChunkStream
from adpsgd_node.daemon.runtime.thread import in_thread
from adpsgd_node.errors import ExportError, WireError
from adpsgd_node.ids import PROTOCOL_VERSION, NodeId, RunId
from adpsgd_node.model_buffer import ModelBuffer
from adpsgd_node.net.caller import check_caller_name
from adpsgd_node.net.transport import Stream, broken_after
from adpsgd_node.telemetry.log import EventLog
from adpsgd_node.wire.fetch import FetchChunk
from adpsgd_node.wire.snapshot import SnapshotNext, SnapshotRequest, SnapshotState, decode_snapshot, encode_snapshot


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
            detail = (
                "it runs another version of adpsgd-node: install the same version on all nodes (protocol "
                f"{PROTOCOL_VERSION} there, {request.protocol} here)"
            )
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
