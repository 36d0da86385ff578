"""Get a copy of another member's parameters, stage by stage: the client side of `snapshot_server`."""

from __future__ import annotations

from functools import partial
from typing import IO

import numpy as np

from adpsgd_node.core.membership.member import Member
from adpsgd_node.daemon.joining.transfer import ChunkStream, describe_failure
from adpsgd_node.daemon.runtime.thread import in_thread
from adpsgd_node.errors import DamagedError, ExportError, StreamBrokenError, TransportError, WireError
from adpsgd_node.model_buffer.layout import ELEMENT_BYTES, Layout
from adpsgd_node.net.transport import Stream, StreamMethod, Transport
from adpsgd_node.wire.snapshot import SnapshotNext, SnapshotRequest, SnapshotState, decode_snapshot, encode_snapshot

SILENCE_S = 60.0
"""Longest wait for one chunk: joining nodes may be served first."""
ASK_TIMES = 5
"""Most times that the first request is sent."""
UNKNOWN_METHOD = "UNIMPLEMENTED"
"""Part of a transport's error when the peer does not know the method."""


class PeerCopy:
    """One member's part in an export. Each stage raises `AdpsgdError` when the member cannot take part."""

    def __init__(self, member: Member, transport: Transport, layout: Layout) -> None:
        self.member = member
        self.step = 0
        self.samples = 0
        """The member's steps and samples that its copy contains; known after `copy`."""
        self._transport = transport
        self._layout = layout
        self._stream: Stream | None = None

    async def pause_exchanges(self, request: SnapshotRequest) -> None:
        """Ask the member to begin no exchange; returns once none is running there."""
        for left in reversed(range(ASK_TIMES)):
            stream = self._stream = await self._transport.open(self.member.address, StreamMethod.SNAPSHOT)
            try:
                await stream.send(encode_snapshot(request))
                break
            except StreamBrokenError:
                # If a peer refuses before the whole request is sent, gRPC loses its answer: ask again to get it.
                if not left:
                    raise
        state = await self._state(stream)
        offered = (state.chunk_count, state.chunk_bytes)
        if offered != (len(self._layout.chunks), self._layout.chunk_bytes):
            raise ExportError("it runs with another --chunk-bytes: set the same value on all nodes")

    async def copy(self) -> None:
        """Ask the member to copy its parameters between two steps; it trains on at once."""
        assert self._stream is not None, "pause_exchanges() comes first"
        await self._stream.send(encode_snapshot(SnapshotNext()))
        state = await self._state(self._stream)
        self.step, self.samples = state.step, state.samples

    async def read(self, file: IO[bytes]) -> None:
        """Fetch the copy into a file, in the layout of the model buffer."""
        stream = self._stream
        assert stream is not None, "pause_exchanges() comes first"
        await stream.send(encode_snapshot(SnapshotNext()))
        answer = ChunkStream(stream, SILENCE_S, decode_snapshot)
        for index, (start, stop) in enumerate(self._layout.chunks):
            await in_thread(partial(_keep, file, await answer.receive_chunk(index, ELEMENT_BYTES * (stop - start))))
        await answer.receive_trailer()
        await stream.end()

    def cancel(self) -> None:
        """End the request; the member resumes its exchanges at once. May be called again."""
        if self._stream is not None:
            self._stream.cancel()

    async def _state(self, stream: Stream) -> SnapshotState:
        """Wait until the member has completed a stage. Raises `ExportError` if it refuses."""
        state = await ChunkStream(stream, decode=decode_snapshot).receive()  # each stage has its own time limit
        if not isinstance(state, SnapshotState):
            raise WireError(f"expected SnapshotState, got {type(state).__name__}")
        if state.refusal is not None:
            raise ExportError(state.refusal.detail)
        return state


def why_absent(error: BaseException) -> str:
    """Return in one line why a member is not in the average, from the error that one of its stages raised."""
    if isinstance(error, TransportError) and UNKNOWN_METHOD in str(error):
        why = "it runs an older version of adpsgd-node: install the same version on all nodes"
    elif isinstance(error, DamagedError):
        why = f"its copy arrived damaged: run the export again to include it ({error})"
    elif isinstance(error, TransportError | WireError):
        why = f"it {describe_failure(error)}"
    else:
        why = str(error)
    return "".join(char if char.isprintable() else "?" for char in why)  # the text may come from the peer


def _keep(file: IO[bytes], data: bytes | memoryview) -> None:
    """Append a chunk to the file. Raises `ExportError` if it contains NaN or infinity."""
    if not np.isfinite(np.frombuffer(data, np.float32)).all():
        raise ExportError("its parameters contain NaN or infinity: restart it")
    file.write(data)
