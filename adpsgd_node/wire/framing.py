"""Encode and decode the messages by which two nodes exchange or compare their models.

These are the frames of an exchange, `Reconcile` for a broken exchange, and `Compare`. `wire.chunk` handles chunks.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import Annotated

import numpy as np

from adpsgd_node.core.age import Staleness
from adpsgd_node.core.exchange.frame import (
    MAX_ROUND,
    OWN_BYTES,
    Abort,
    Accept,
    Chunk,
    Close,
    Decline,
    Frame,
    Open,
    Reconcile,
    Reconciled,
)
from adpsgd_node.core.gain.signal import LEAST_BATCH, MAX_COORDINATES, GainSignal
from adpsgd_node.errors import WireError
from adpsgd_node.ids import NodeId, RunId, SchemaHash
from adpsgd_node.kernels.kernels import Vector
from adpsgd_node.kernels.sketch import MAX_VALUES
from adpsgd_node.wire import check, limits
from adpsgd_node.wire.chunk import checked_chunk, encode_chunk, read_chunk
from adpsgd_node.wire.membership import PROGRESS_ENTRY
from adpsgd_node.wire.rule import (
    AS_IS,
    CHUNK_BYTES,
    CHUNK_COUNT,
    COUNT,
    DETAIL,
    NOT_NEGATIVE,
    Rule,
    at_most,
    blob,
    coder,
    expect,
    form,
    many,
    node,
    one_of,
    sized,
)
from adpsgd_node.wire.v1 import exchange_pb2 as pb

_INITIATOR = node("initiator")
_RESPONDER = node("responder", "responder_boot")
_PROGRESS = many(PROGRESS_ENTRY, limits.MAX_PROGRESS_ENTRIES, "progress entries")
_RECONCILE = form(Reconcile, initiator=_INITIATOR, responder=_RESPONDER, applied_through=CHUNK_COUNT)
encode_reconcile, decode_reconcile = coder(pb.SettleRequest, _RECONCILE, limits.MAX_MESSAGE_BYTES)
encode_reconciled, decode_reconciled = coder(
    pb.SettleResponse, form(Reconciled, reverted=CHUNK_COUNT), limits.MAX_MESSAGE_BYTES
)

_WIRE = np.dtype("<f4")
MAX_COMPARE_BYTES = 4 * MAX_VALUES + 4096


_GAIN = form(
    GainSignal,
    change=blob(MAX_COORDINATES),
    similarity=expect(lambda value: 0 <= value <= 1, "from 0 to 1"),
    gradient=blob(MAX_COORDINATES),
    gradient_similarity=expect(lambda value: 0 <= value <= 1, "from 0 to 1"),
    batch=expect(lambda value: LEAST_BATCH <= value <= 1, f"from {LEAST_BATCH:g} to 1"),
)
_OPEN = form(
    Open,
    initiator=_INITIATOR,
    responder=_RESPONDER,
    chunk_bytes=CHUNK_BYTES,
    chunk_count=CHUNK_COUNT,
    progress=_PROGRESS,
    clip=NOT_NEGATIVE,
    round=at_most(MAX_ROUND),
    bits=expect(lambda bits: bits in (0, 4, 8), "0, 4 or 8"),
    gain=_GAIN,
    pieces=CHUNK_COUNT,
    own=sized(OWN_BYTES).or_empty(),
    staleness=form(
        Staleness, copied_before=AS_IS.at("stale_copied_before"), trained_below=AS_IS.at("stale_trained_below")
    ).inlined(),
)


def _within_model(frame: Open) -> Open:
    """Check the part of the model that is to be exchanged; `first` means nothing without `count`."""
    check.at_most(frame.first + frame.count, max(frame.first, frame.chunk_count), "open.first + open.count")
    return replace(frame, first=0) if frame.first and not frame.count else frame


def _chunk(chunk: pb.Chunk, _path: str) -> Chunk:
    data = memoryview(chunk.data)
    return checked_chunk(chunk.index, chunk.applied_through, data, chunk.scale, chunk.exponent, chunk.check)


_FRAME: Rule[Frame] = one_of(
    "frame",
    "an ExchangeFrame is empty or of unknown type",
    open=_OPEN.after_read(_within_model),
    accept=form(Accept, progress=_PROGRESS, round=at_most(MAX_ROUND), gain=_GAIN),
    decline=form(Decline, detail=DETAIL),
    chunk=Rule(_chunk),
    abort=form(Abort, index=at_most(limits.MAX_CHUNK_COUNT - 1)),
    close=form(Close, applied_through=CHUNK_COUNT),
)

_encode, _parse_frame = coder(pb.ExchangeFrame, _FRAME, limits.MAX_MESSAGE_BYTES)


def encode_frame(frame: Frame) -> bytes:
    """Encode any frame; chunks with `encode_chunk`."""
    if isinstance(frame, Chunk):
        return encode_chunk(frame.index, frame.applied_through, frame.data, frame.scale, frame.fixed_point).message
    if isinstance(frame, Open | Accept):
        assert len(frame.progress) <= limits.MAX_PROGRESS_ENTRIES, f"{len(frame.progress)} progress entries in a frame"
    return _encode(frame)


def decode_frame(message: bytes) -> Frame:
    """Decode one frame; a chunk's data is a view into `message`. Raises `WireError`, and nothing else."""
    check.at_most(len(message), limits.MAX_MESSAGE_BYTES, "length of an exchange frame")
    return read_chunk(message) or _parse_frame(message)


def _bytes_of(sketch: Vector) -> bytes:
    return sketch.astype(_WIRE, copy=False).tobytes()


def _values_of(data: bytes, path: str) -> Vector:
    if len(data) % _WIRE.itemsize:
        raise WireError(f"{path}: {len(data)} bytes are no whole number of values")
    return np.frombuffer(data, _WIRE).astype(np.float32, copy=False)


@dataclass(frozen=True, slots=True)
class Compare:
    """A node's question how far its model is from that of `responder`."""

    run_id: RunId
    initiator: Annotated[NodeId, node("initiator")]
    responder: Annotated[NodeId, node("responder", "responder_boot")]
    schema: SchemaHash
    own: Annotated[bytes, sized(OWN_BYTES).or_empty()]
    """Digest of the buffers that each node keeps to itself; they count as zeros."""
    sketch: Annotated[Vector, Rule(_values_of, _bytes_of)]


@dataclass(frozen=True, slots=True)
class Compared:
    """The answer to `Compare`."""

    sketch: Annotated[Vector, Rule(_values_of, _bytes_of)] = field(default_factory=lambda: np.empty(0, np.float32))
    """Empty: this model cannot be compared."""
    stage: Annotated[int, COUNT] = 0
    """`core.ending.agreement.Sweeps.stage` of the responder."""


encode_compare, decode_compare = coder(pb.CompareRequest, form(Compare), MAX_COMPARE_BYTES)
encode_compared, decode_compared = coder(pb.CompareResponse, form(Compared), MAX_COMPARE_BYTES)
