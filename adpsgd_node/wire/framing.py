"""Encode and decode the frames of an exchange, and `Reconcile` for a broken one; `wire.chunk` handles chunks."""

from __future__ import annotations

from dataclasses import replace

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
from adpsgd_node.core.gain import MAX_COORDINATES, GainSignal
from adpsgd_node.wire import check, limits
from adpsgd_node.wire.chunk import checked_chunk, encode_chunk, read_chunk
from adpsgd_node.wire.membership import PROGRESS_ENTRY
from adpsgd_node.wire.rule import (
    AS_IS,
    CHUNK_BYTES,
    CHUNK_COUNT,
    DETAIL,
    NOT_NEGATIVE,
    Rule,
    at_most,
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


def _change(change: bytes, path: str) -> bytes:
    check.at_most(len(change), MAX_COORDINATES, f"length of {path}")
    return change


_GAIN = form(GainSignal, change=Rule(_change), similarity=expect(lambda value: 0 <= value <= 1, "from 0 to 1"))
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
_RECONCILE = form(Reconcile, initiator=_INITIATOR, responder=_RESPONDER, applied_through=CHUNK_COUNT)

_encode, _parse_frame = coder(pb.ExchangeFrame, _FRAME, limits.MAX_MESSAGE_BYTES)
encode_reconcile, decode_reconcile = coder(pb.SettleRequest, _RECONCILE, limits.MAX_MESSAGE_BYTES)
encode_reconciled, decode_reconciled = coder(
    pb.SettleResponse, form(Reconciled, reverted=CHUNK_COUNT), limits.MAX_MESSAGE_BYTES
)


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
