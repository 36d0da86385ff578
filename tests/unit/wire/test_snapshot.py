"""Frames of a snapshot, and the CLI's question for an export, survive the wire; what exceeds a limit does not pass."""

from __future__ import annotations

import math
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from adpsgd_node.core.membership.packet import Refusal, RefusalReason
from adpsgd_node.errors import OversizeError, WireError
from adpsgd_node.ids import NodeId, RunId, SchemaHash
from adpsgd_node.wire import limits
from adpsgd_node.wire.commands import (
    MAX_WHY_LENGTH,
    Exported,
    ExportPart,
    ExportRequest,
    decode_export_request,
    decode_exported,
    encode_export_request,
    encode_exported,
)
from adpsgd_node.wire.model import FetchChunk, FetchTrailer, encode_fetch
from adpsgd_node.wire.snapshot import (
    MAX_HOLD_MS,
    MAX_KEEP_MS,
    SnapshotNext,
    SnapshotRequest,
    SnapshotState,
    decode_snapshot,
    encode_snapshot,
)
from adpsgd_node.wire.v1 import export_pb2 as pb

SCHEMA = SchemaHash(b"s" * limits.SCHEMA_BYTES)
REQUEST = SnapshotRequest(
    protocol=1, run_id=RunId("run"), schema=SCHEMA, source=NodeId("n0", 3), hold_ms=MAX_HOLD_MS, keep_ms=MAX_KEEP_MS
)
STATES = (
    SnapshotState(chunk_count=3, chunk_bytes=4096, step=7, samples=70),
    SnapshotState(refusal=Refusal(RefusalReason.FULL, "it has no model yet")),
)
EXPORTED = Exported(
    path="/out/export.safetensors",
    steps=12,
    samples=120,
    parts=(ExportPart("n0", 7, 70), ExportPart("n1", 5, 50)),
    absences=(("n2", "it is dead"),),
    missing="embedding.weight",
)


@pytest.mark.parametrize("frame", [REQUEST, SnapshotNext(), *STATES], ids=lambda frame: type(frame).__name__)
def test_every_frame_survives_the_wire(frame: SnapshotRequest | SnapshotNext | SnapshotState) -> None:
    assert decode_snapshot(encode_snapshot(frame)) == frame


@pytest.mark.parametrize("data", [b"", b"abcd" * 5])
def test_chunks_and_the_trailer_are_those_of_a_fetch(data: bytes) -> None:
    chunk = decode_snapshot(encode_fetch(FetchChunk(2, 9, data)))
    assert isinstance(chunk, FetchChunk)
    assert (chunk.index, chunk.crc32, bytes(chunk.data)) == (2, 9, data)
    assert decode_snapshot(encode_fetch(FetchTrailer(0))) == FetchTrailer(0)
    proto = pb.SnapshotFrame.FromString(encode_fetch(FetchChunk(2, 9, data)))
    assert (proto.WhichOneof("frame"), proto.chunk.index, proto.chunk.data) == ("chunk", 2, data)


@given(st.binary(max_size=60))
def test_garbage_is_refused_or_read(message: bytes) -> None:
    try:
        decode_snapshot(message)
    except WireError:
        return
    assert pb.SnapshotFrame.FromString(message).WhichOneof("frame")


@pytest.mark.parametrize(
    "change",
    [{"hold_ms": MAX_HOLD_MS + 1}, {"keep_ms": MAX_KEEP_MS + 1}],
    ids=["hold", "keep"],
)
def test_a_wait_that_is_too_long_is_refused(change: dict[str, int]) -> None:
    with pytest.raises(OversizeError):
        decode_snapshot(encode_snapshot(replace(REQUEST, **change)))  # type: ignore[arg-type]


def test_what_is_exported_comes_out_as_it_went_in() -> None:
    assert decode_exported(encode_exported(EXPORTED)) == EXPORTED
    assert decode_exported(encode_exported(Exported(problem="disk full"))) == Exported(problem="disk full")
    request = ExportRequest(path="/out/a.safetensors", timeout_s=2.5)
    assert decode_export_request(encode_export_request(request)) == request


def test_a_long_reason_is_cut() -> None:
    exported = replace(EXPORTED, absences=(("n2", "x" * 5000),))
    assert decode_exported(encode_exported(exported)).absences == (("n2", "x" * MAX_WHY_LENGTH),)


@pytest.mark.parametrize(
    "message",
    [
        pb.ExportResponse(),
        pb.ExportResponse(path="/out", problem="disk full"),
        pb.ExportResponse(path="/out", parts=[pb.ExportPart(name="a/b")]),
        pb.ExportResponse(path="/out", absences=[pb.ExportAbsence(name="a", why="x" * 5000)]),
    ],
    ids=["nothing", "both", "name", "why"],
)
def test_an_answer_that_says_nothing_or_too_much_is_refused(message: pb.ExportResponse) -> None:
    with pytest.raises(WireError):
        decode_exported(message.SerializeToString())


@pytest.mark.parametrize("seconds", [-1.0, math.nan, math.inf])
def test_seconds_out_of_range_are_refused(seconds: float) -> None:
    with pytest.raises(WireError, match="timeout_s"):
        decode_export_request(pb.ExportRequest(timeout_s=seconds).SerializeToString())
