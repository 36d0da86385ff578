"""Frames of an exchange and comparisons: limits, and what the properties in `tests/properties` do not reach."""

from __future__ import annotations

from itertools import product

import numpy as np
import pytest

from adpsgd_node.core.exchange.frame import (
    Abort,
    AbortReason,
    Chunk,
    Close,
    Decline,
    DeclineReason,
    FixedPoint,
    Frame,
    Open,
)
from adpsgd_node.errors import WireError
from adpsgd_node.ids import PROTOCOL_VERSION, NodeId, RunId, SchemaHash
from adpsgd_node.kernels.sketch import MAX_VALUES
from adpsgd_node.wire import framing, limits
from adpsgd_node.wire.chunk import ChunkBuffer, encode_chunk
from adpsgd_node.wire.framing import decode_frame, decode_reconcile, decode_reconciled, encode_frame
from adpsgd_node.wire.v1 import exchange_pb2 as pb
from adpsgd_node.wire.v1 import membership_pb2


def open_message(**changes: object) -> bytes:
    run = {"protocol": PROTOCOL_VERSION, "run_id": "run", "schema": bytes(limits.SCHEMA_BYTES)}
    nodes = {"initiator": "a", "boot": 1, "responder": "b", "responder_boot": 2}
    exchange = {"exchange_id": 7, "codec": pb.CODEC_FP32, "chunk_bytes": 1024, "chunk_count": 3, "step": 9}
    return pb.ExchangeFrame(open=run | nodes | exchange | changes).SerializeToString()


def test_encoded_data_is_a_view_into_the_message_and_not_of_the_payload() -> None:
    payload = np.arange(4, dtype=np.float32)
    message, data = encode_chunk(0, 0, payload)
    assert data.obj is message
    payload[:] = -1
    np.testing.assert_array_equal(np.frombuffer(data, np.float32), [0, 1, 2, 3])
    assert decode_frame(message).data.obj is message, "it is decoded without a copy"


@pytest.mark.parametrize("index", [0, 1, 127, 128, 16383, 16384, limits.MAX_CHUNK_COUNT - 1])
def test_fast_parser_recognises_what_either_side_writes(index: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(framing, "_parse_frame", lambda _: pytest.fail("it was left to the generated parser"))
    for applied_through, length in product([0, 127, 128, limits.MAX_CHUNK_COUNT], [1, 100, 127, 128, 20_000]):
        data = bytes(length)
        proto = pb.ExchangeFrame(chunk=pb.Chunk(index=index, applied_through=applied_through, data=data))
        assert decode_frame(proto.SerializeToString()) == Chunk(index, applied_through, memoryview(data))
        for scale in (1.0, 0.25, 2.0**-96):
            message = encode_chunk(index, applied_through, data, scale).message
            assert decode_frame(message) == Chunk(index, applied_through, memoryview(data), scale)


@pytest.mark.parametrize("scale", [-0.5, 1.0000001, float("nan"), float("inf"), -float("inf")])
@pytest.mark.parametrize("fast", [True, False])
def test_scale_that_is_none_is_refused_on_either_path(scale: float, fast: bool) -> None:
    message = encode_chunk(0, 0, b"x", scale).message
    if not fast:
        message = pb.ExchangeFrame(chunk=pb.Chunk(data=b"x", scale=scale)).SerializeToString()
    with pytest.raises(WireError, match="chunk.scale"):
        decode_frame(message)


@pytest.mark.parametrize(
    "fields",
    ["1a01780805", "08051a01782001", "080308051a0178", "1a017908051a0178"],
    ids=["data-first", "unknown-field", "index-twice", "data-twice"],
)
def test_other_valid_encodings_of_a_chunk_are_read_too(fields: str) -> None:
    message = bytes((0x22, len(fields) // 2)) + bytes.fromhex(fields)
    assert decode_frame(message) == Chunk(5, 0, memoryview(b"x"))


def test_unknown_field_beside_the_chunk_is_ignored() -> None:
    message = encode_chunk(5, 4, b"x").message + bytes.fromhex("7801")
    assert decode_frame(message) == Chunk(5, 4, memoryview(b"x"))


@pytest.mark.parametrize(
    ("message", "offender"),
    [
        (b"", "of unknown type"),
        (b"\xff\xff", "cannot parse ExchangeFrame"),
        (open_message(run_id=""), "run_id"),
        (open_message(run_id="a b"), "run_id"),
        (open_message(initiator="x" * 64), "initiator"),
        (open_message(responder="-"), "responder"),
        (open_message(schema=b"short"), "schema: expected 32 bytes, got 5"),
        (open_message(codec=0), "codec: 0 is not one of FP32, BF16"),
        (open_message(codec=99), "codec: 99"),
        (open_message(clip=-0.5), "open.clip"),
        (open_message(clip=float("nan")), "open.clip"),
        (open_message(chunk_bytes=limits.MAX_CHUNK_BYTES + 1), "chunk_bytes"),
        (open_message(chunk_count=limits.MAX_CHUNK_COUNT + 1), "chunk_count"),
        (
            open_message(progress=[membership_pb2.ProgressEntry(name="a")] * (limits.MAX_PROGRESS_ENTRIES + 1)),
            "progress entries: 17 exceeds the limit of 16",
        ),
        (open_message(progress=[membership_pb2.ProgressEntry(name="")]), "progress"),
        (pb.ExchangeFrame(decline=pb.Decline()).SerializeToString(), "decline.reason: 0"),
        (pb.ExchangeFrame(abort=pb.Abort()).SerializeToString(), "abort.reason: 0"),
        (pb.ExchangeFrame(chunk=pb.Chunk(index=limits.MAX_CHUNK_COUNT)).SerializeToString(), "chunk index"),
        (pb.ExchangeFrame(close=pb.Close(applied_through=2**32 - 1)).SerializeToString(), "applied_through"),
        (bytes(limits.MAX_MESSAGE_BYTES + 1), "length of an exchange frame"),
        (
            pb.ExchangeFrame(chunk=pb.Chunk(data=bytes(limits.MAX_CHUNK_BYTES + 1))).SerializeToString(),
            "bytes of a chunk",
        ),
    ],
)
def test_refused_message_names_the_offending_field(message: bytes, offender: str) -> None:
    with pytest.raises(WireError, match=offender):
        decode_frame(message)


def test_open_of_another_protocol_version_is_read_so_that_it_can_be_declined_by_name() -> None:
    frame = decode_frame(open_message(protocol=PROTOCOL_VERSION + 1))
    assert isinstance(frame, Open)
    assert frame.protocol == PROTOCOL_VERSION + 1


def test_long_detail_of_a_decline_is_shortened() -> None:
    decline = decode_frame(encode_frame(Decline(DeclineReason.BUSY, "x" * 5000)))
    assert decline == Decline(DeclineReason.BUSY, "x" * limits.MAX_DETAIL_LENGTH)


@pytest.mark.parametrize("frame", [Abort(AbortReason.NON_FINITE_OWN, 0), Close(0)])
def test_frames_whose_numbers_are_zero_keep_their_kind(frame: Frame) -> None:
    assert decode_frame(encode_frame(frame)) == frame


def test_reconcile_of_no_valid_node_and_an_answer_without_an_outcome_are_refused() -> None:
    message = pb.SettleRequest(run_id="run", initiator="", responder="b").SerializeToString()
    with pytest.raises(WireError, match="initiator"):
        decode_reconcile(message)
    with pytest.raises(WireError, match="outcome: 0"):
        decode_reconciled(b"")


@pytest.mark.parametrize("length", [0, 1, 127, 20_000, limits.MAX_CHUNK_BYTES])
def test_room_gives_the_message_that_a_copy_would(length: int) -> None:
    payload = (bytes(range(256)) * (length // 256 + 1))[:length]
    scales = [(1.0, None), (0.25, None), (2.0**-120, FixedPoint(-120, 2**32 - 1))]
    for index, (scale, fixed_point) in product([0, 127, 128, limits.MAX_CHUNK_COUNT - 1], scales):
        room = ChunkBuffer(length)
        room.payload[:] = memoryview(payload)
        expected = encode_chunk(index, index, payload, scale, fixed_point).message
        assert room.message(index, index, scale, fixed_point) == expected
    assert decode_frame(room.message(0, 0)) == Chunk(0, 0, memoryview(payload))


REQUEST = framing.Compare(
    RunId("march"), NodeId("a", 1), NodeId("b", 2), SchemaHash(b"s" * 32), b"o" * 8, np.arange(5, dtype=np.float32)
)


def test_a_comparison_comes_back_as_it_was() -> None:
    decoded = framing.decode_compare(framing.encode_compare(REQUEST))
    assert decoded.sketch.tolist() == REQUEST.sketch.tolist()
    assert (decoded.run_id, decoded.initiator, decoded.responder) == ("march", NodeId("a", 1), NodeId("b", 2))
    assert (decoded.schema, decoded.own) == (REQUEST.schema, REQUEST.own)
    answer = framing.decode_compared(framing.encode_compared(framing.Compared(REQUEST.sketch, 3)))
    assert (answer.sketch.tolist(), answer.stage) == (REQUEST.sketch.tolist(), 3)
    assert framing.encode_compared(framing.Compared()) == b""
    assert framing.decode_compared(b"").sketch.size == 0


@pytest.mark.parametrize(("name", "value"), [("initiator", ""), ("own", b"5"), ("sketch", b"123"), ("schema", b"123")])
def test_a_bad_field_is_named(name: str, value: object) -> None:
    message = pb.CompareRequest.FromString(framing.encode_compare(REQUEST))
    setattr(message, name, value)
    with pytest.raises(WireError, match=name):
        framing.decode_compare(message.SerializeToString())


def test_a_sketch_larger_than_that_of_the_largest_model_is_refused() -> None:
    with pytest.raises(WireError):
        framing.decode_compared(framing.encode_compared(framing.Compared(np.zeros(2 * MAX_VALUES, np.float32))))
