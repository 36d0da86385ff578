"""Offers, fetches and snapshots of a model survive the wire; what exceeds a limit does not pass."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
from google.protobuf.message import DecodeError
from hypothesis import example, given
from hypothesis import strategies as st

from adpsgd_node.core.algorithms.terms import TrainingTerms
from adpsgd_node.core.membership.member import Phase
from adpsgd_node.core.membership.packet import Refusal, RefusalReason
from adpsgd_node.core.tensor import COMPARED_BYTES, DIGEST_BYTES, Segment, TensorSpec
from adpsgd_node.errors import OversizeError, WireError
from adpsgd_node.ids import PROTOCOL_VERSION, NodeId, RunId, SchemaHash
from adpsgd_node.wire import limits, model, snapshot
from adpsgd_node.wire.chunk import DATA_ALIGNMENT
from adpsgd_node.wire.model import FetchChunk, FetchHeader, FetchTrailer, OfferRequest, OfferResponse
from adpsgd_node.wire.v1 import export_pb2
from adpsgd_node.wire.v1 import model_pb2 as pb

TERMS = TrainingTerms("a-psgd", ("n1", "n0"))
SCHEMA = SchemaHash(b"s" * limits.SCHEMA_BYTES)
MOST = 2**64 - 1

REASONS = [reason for reason in RefusalReason if reason is not RefusalReason.PROTOCOL]
refusals = st.builds(Refusal, st.sampled_from(REASONS), st.text(max_size=50))
totals = st.integers(0, limits.MAX_TOTAL)
offers = st.builds(
    OfferResponse,
    source=st.just(NodeId("n1", 7)),
    phase=st.sampled_from(Phase),
    has_model=st.booleans(),
    step=st.integers(0, MOST),
    refusal=st.none() | refusals,
    tensors=st.just(()) | st.just((TensorSpec("w", (2, 3), "float32", Segment.PARAMETERS),)),
    has_checkpoint=st.booleans(),
    checkpoint_steps=totals,
    checkpoint_samples=totals,
    compared=st.sampled_from([b"", b"c" * COMPARED_BYTES]),
    compared_tensors=st.dictionaries(st.text(max_size=50), st.just(b"d" * DIGEST_BYTES), max_size=3),
)


@given(offers)
def test_every_offer_survives_the_wire(offer: OfferResponse) -> None:
    assert model.decode_offer_response(model.encode_offer_response(offer)) == offer


def test_the_question_for_an_offer_survives_the_wire() -> None:
    request = OfferRequest(
        protocol=PROTOCOL_VERSION, run_id=RunId("run"), schema=SCHEMA, source=NodeId("n1", 3), terms=TERMS
    )
    assert model.decode_offer_request(model.encode_offer_request(request)) == request
    at_end = replace(request, compared=b"c" * COMPARED_BYTES, at_end=True)
    assert model.decode_offer_request(model.encode_offer_request(at_end)) == at_end


@pytest.mark.parametrize(
    "fields", [{"values": bytes(516)}, {"values": bytes(6)}, {"kind": 9}, {"shape": [1] * 33}, {"dtype": "a\nb"}]
)
def test_a_sample_beyond_its_limits_is_refused(fields: dict[str, Any]) -> None:
    def decode(**changed: Any) -> OfferResponse:
        offer = OfferResponse(source=NodeId("n1", 7), phase=Phase.TRAINING, has_model=True)
        message = pb.OfferResponse.FromString(model.encode_offer_response(offer))
        message.samples.add(**{"name": "w", "dtype": "float16", "kind": 2, "values": bytes(512), **changed})
        return model.decode_offer_response(message.SerializeToString())

    assert decode().samples[0].values == bytes(512)
    with pytest.raises(WireError):
        decode(**fields)


def test_only_as_many_compared_tensors_are_sent_as_are_read() -> None:
    tensors = {str(number): b"d" * DIGEST_BYTES for number in range(model.MAX_LISTED_TENSORS + 1)}
    offer = OfferResponse(source=NodeId("n1", 7), phase=Phase.TRAINING, has_model=True, compared_tensors=tensors)
    assert (
        len(model.decode_offer_response(model.encode_offer_response(offer)).compared_tensors)
        == model.MAX_LISTED_TENSORS
    )


@pytest.mark.parametrize(
    "fields", [{"compared": b"short"}, {"compared_tensors": [pb.TensorDigest(name="w", digest=b"short")]}]
)
def test_a_digest_of_another_length_is_refused(fields: dict[str, Any]) -> None:
    offer = pb.OfferResponse(**fields)
    offer.source.name, offer.source.phase = "n1", 1  # type: ignore[assignment]
    with pytest.raises(WireError, match=r"expected \d+ bytes"):
        model.decode_offer_response(offer.SerializeToString())


def test_a_checkpoint_further_than_any_run_can_be_is_refused() -> None:
    offer = pb.OfferResponse(checkpoint_steps=limits.MAX_TOTAL + 1)
    offer.source.name, offer.source.phase = "n1", 1  # type: ignore[assignment]
    with pytest.raises(OversizeError, match="checkpoint_steps"):
        model.decode_offer_response(offer.SerializeToString())


CRC = st.integers(0, 2**32 - 1)

chunks = st.builds(FetchChunk, st.integers(0, limits.MAX_CHUNK_COUNT - 1), CRC, st.binary(max_size=300))
ranges = st.integers(0, limits.MAX_CHUNK_COUNT).flatmap(
    lambda first: st.tuples(st.just(first), st.integers(0, limits.MAX_CHUNK_COUNT - first))
)
requests = st.builds(
    lambda protocol, chunks: model.FetchRequest(protocol, RunId("run"), SCHEMA, *chunks),
    st.integers(0, 2**32 - 1),
    ranges,
)
headers = st.builds(
    FetchHeader,
    refusal=st.none() | refusals,
    chunk_count=st.integers(0, limits.MAX_CHUNK_COUNT),
    chunk_bytes=st.integers(0, limits.MAX_CHUNK_BYTES),
    step=st.integers(0, MOST),
    retry_after_ms=st.integers(0, limits.MAX_RETRY_AFTER_MS),
)
frames = st.one_of(chunks, requests, headers, st.builds(FetchTrailer, CRC))


def comparable(frame: model.FetchFrame) -> model.FetchFrame:
    return replace(frame, data=bytes(frame.data)) if isinstance(frame, FetchChunk) else frame


@given(frames)
def test_every_frame_survives_the_wire(frame: model.FetchFrame) -> None:
    assert comparable(model.decode_fetch(model.encode_fetch(frame))) == frame


@given(chunks)
def test_the_generated_code_reads_every_chunk_framed_by_hand_and_the_other_way_round(chunk: FetchChunk) -> None:
    message = model.encode_fetch_chunk(chunk.index, chunk.crc32, chunk.data)
    proto = pb.FetchFrame(chunk=pb.FetchChunk(index=chunk.index, crc32=chunk.crc32, data=bytes(chunk.data)))
    assert pb.FetchFrame.FromString(message) == proto
    assert comparable(model.decode_fetch(proto.SerializeToString())) == chunk
    assert (len(message) - len(chunk.data)) % DATA_ALIGNMENT == 0


@given(st.binary(max_size=60) | st.binary(max_size=40).map(lambda rest: b"\x1a" + rest))
@example(b"\x1a\x05\x08")
@example(b"\x1a\x02\x15\x00")
@example(b"\x1a\x09\x08\x01\x15\x00\x00\x00\x00\x1a\x05")
def test_garbage_is_refused_or_means_what_the_generated_parser_reads(message: bytes) -> None:
    try:
        frame = model.decode_fetch(message)
    except WireError:
        return
    try:
        proto = pb.FetchFrame.FromString(message)
    except DecodeError:
        raise AssertionError(f"{message!r} is no FetchFrame, but was read as {frame}") from None
    if isinstance(frame, FetchChunk):
        assert comparable(frame) == FetchChunk(proto.chunk.index, proto.chunk.crc32, proto.chunk.data)


@pytest.mark.parametrize(
    "frame",
    [
        pb.FetchFrame(request=pb.FetchRequest(run_id="r", schema=SCHEMA, first_chunk=1, chunk_count=1 << 20)),
        pb.FetchFrame(request=pb.FetchRequest(run_id="r", schema=SCHEMA, first_chunk=(1 << 20) + 1)),
        pb.FetchFrame(header=pb.FetchHeader(retry_after_ms=limits.MAX_RETRY_AFTER_MS + 1)),
        pb.FetchFrame(header=pb.FetchHeader(chunk_count=limits.MAX_CHUNK_COUNT + 1)),
        pb.FetchFrame(chunk=pb.FetchChunk(index=limits.MAX_CHUNK_COUNT, crc32=1, data=b"abcd")),
        pb.FetchFrame(chunk=pb.FetchChunk(index=0, crc32=1, data=bytes(limits.MAX_FETCH_CHUNK_BYTES + 4))),
    ],
    ids=["range", "first chunk", "retry_after_ms", "chunk count", "chunk index", "chunk length"],
)
def test_what_exceeds_a_limit_is_refused(frame: pb.FetchFrame) -> None:
    with pytest.raises(OversizeError):
        model.decode_fetch(frame.SerializeToString())


def test_a_donor_never_asks_for_more_patience_than_a_joiner_accepts() -> None:
    frame = model.decode_fetch(model.encode_fetch(FetchHeader(retry_after_ms=10**9)))
    assert isinstance(frame, FetchHeader)
    assert frame.retry_after_ms == limits.MAX_RETRY_AFTER_MS


REQUEST = snapshot.SnapshotRequest(
    protocol=PROTOCOL_VERSION,
    run_id=RunId("run"),
    schema=SCHEMA,
    source=NodeId("n0", 3),
    hold_ms=snapshot.MAX_HOLD_MS,
    keep_ms=snapshot.MAX_KEEP_MS,
)
STATES = (
    snapshot.SnapshotState(chunk_count=3, chunk_bytes=4096, step=7, samples=70),
    snapshot.SnapshotState(refusal=Refusal(RefusalReason.FULL, "it has no model yet")),
)


@pytest.mark.parametrize("frame", [REQUEST, snapshot.SnapshotNext(), *STATES], ids=lambda frame: type(frame).__name__)
def test_every_frame_of_a_snapshot_survives_the_wire(
    frame: snapshot.SnapshotRequest | snapshot.SnapshotNext | snapshot.SnapshotState,
) -> None:
    assert snapshot.decode_snapshot(snapshot.encode_snapshot(frame)) == frame


@pytest.mark.parametrize("data", [b"", b"abcd" * 5])
def test_chunks_and_the_trailer_are_those_of_a_fetch(data: bytes) -> None:
    chunk = snapshot.decode_snapshot(model.encode_fetch(FetchChunk(2, 9, data)))
    assert isinstance(chunk, FetchChunk)
    assert (chunk.index, chunk.crc32, bytes(chunk.data)) == (2, 9, data)
    assert snapshot.decode_snapshot(model.encode_fetch(FetchTrailer(0))) == FetchTrailer(0)
    proto = export_pb2.SnapshotFrame.FromString(model.encode_fetch(FetchChunk(2, 9, data)))
    assert (proto.WhichOneof("frame"), proto.chunk.index, proto.chunk.data) == ("chunk", 2, data)


@pytest.mark.parametrize(
    "change", [{"hold_ms": snapshot.MAX_HOLD_MS + 1}, {"keep_ms": snapshot.MAX_KEEP_MS + 1}], ids=str
)
def test_a_wait_that_is_too_long_is_refused(change: dict[str, int]) -> None:
    with pytest.raises(OversizeError):
        snapshot.decode_snapshot(snapshot.encode_snapshot(replace(REQUEST, **change)))  # type: ignore[arg-type]


@given(st.binary(max_size=60))
@example(b"")
def test_garbage_is_refused_or_read(message: bytes) -> None:
    try:
        snapshot.decode_snapshot(message)
    except WireError:
        return
    assert export_pb2.SnapshotFrame.FromString(message).WhichOneof("frame")
