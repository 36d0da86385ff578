"""Encode and decode the frames with which a node copies another node's parameters as of one moment.

Chunks and trailer are those of a fetch (`wire.model`), with the same field numbers.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

from adpsgd_node.core.membership.packet import Refusal
from adpsgd_node.errors import WireError
from adpsgd_node.ids import NodeId, RunId, SchemaHash
from adpsgd_node.wire import check, limits
from adpsgd_node.wire.membership import REFUSAL
from adpsgd_node.wire.model import FetchChunk, FetchTrailer, decode_fetch
from adpsgd_node.wire.rule import CHUNK_BYTES, CHUNK_COUNT, COUNT, Rule, at_most, coder, form, one_of
from adpsgd_node.wire.v1 import export_pb2

MAX_HOLD_MS = 300_000
"""Longest time for which a node may be asked to start no exchange, in milliseconds."""
MAX_KEEP_MS = 24 * 3_600_000
"""Longest time for which a node may be asked to keep the copy, in milliseconds."""

_CHUNK_TAG = 0x1A
_TRAILER_TAG = 0x22


@dataclass(frozen=True, slots=True, kw_only=True)
class SnapshotRequest:
    """Asks a node to start no exchange for now; the first frame on a stream."""

    protocol: int
    run_id: RunId
    schema: SchemaHash
    source: NodeId
    hold_ms: Annotated[int, at_most(MAX_HOLD_MS)]
    """How long to start no exchange at most, in milliseconds."""
    keep_ms: Annotated[int, at_most(MAX_KEEP_MS)]
    """How long to keep the copy of the parameters at most, in milliseconds."""


@dataclass(frozen=True, slots=True)
class SnapshotNext:
    """Starts the next stage: copying the parameters, and after that sending them."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SnapshotState:
    """Reports that a stage is complete, or why the node refuses it."""

    refusal: Annotated[Refusal | None, REFUSAL] = None
    chunk_count: Annotated[int, CHUNK_COUNT] = 0
    chunk_bytes: Annotated[int, CHUNK_BYTES] = 0
    step: Annotated[int, COUNT] = 0
    samples: Annotated[int, COUNT] = 0


SnapshotFrame = SnapshotRequest | SnapshotNext | SnapshotState | FetchChunk | FetchTrailer

_FRAME: Rule[SnapshotFrame] = one_of(
    "frame",
    "a SnapshotFrame is empty or of unknown type",
    request=form(SnapshotRequest),
    state=form(SnapshotState),
    next=form(SnapshotNext),
)
_encode, _parse = coder(export_pb2.SnapshotFrame, _FRAME, limits.MAX_MESSAGE_BYTES)


def encode_snapshot(frame: SnapshotRequest | SnapshotNext | SnapshotState) -> bytes:
    """Encode a frame. Chunks and the trailer are encoded by `wire.model`."""
    return _encode(frame)


def decode_snapshot(data: bytes) -> SnapshotFrame:
    """Decode one frame; a chunk's data may be a view into `data`. Raises `WireError`."""
    check.at_most(len(data), limits.MAX_MESSAGE_BYTES, "length of SnapshotFrame")
    if data and data[0] in (_CHUNK_TAG, _TRAILER_TAG):
        frame = decode_fetch(data)
        if isinstance(frame, FetchChunk | FetchTrailer):
            return frame
        raise WireError("a SnapshotFrame has two kinds of content")
    return _parse(data)
