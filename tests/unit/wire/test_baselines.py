"""Frames of parameter servers, and questions about a world, survive the wire; what is wrong does not pass."""

from __future__ import annotations

import pytest

from adpsgd_node.core.algorithms.baselines.a_psgd import MAX_SERVERS
from adpsgd_node.core.algorithms.baselines.world import MAX_WORLD
from adpsgd_node.core.exchange.frame import Chunk, CodecName, Decline, DeclineReason
from adpsgd_node.core.membership.packet import Refusal, RefusalReason
from adpsgd_node.errors import WireError
from adpsgd_node.ids import Address, NodeId, RunId, SchemaHash
from adpsgd_node.wire import baselines as wire
from adpsgd_node.wire.v1 import model_pb2
from adpsgd_node.wire.v1 import server_pb2 as pb

OPEN = wire.UpdateOpen(
    protocol=1,
    run_id=RunId("r"),
    schema=SchemaHash(b"s" * 32),
    worker=NodeId("w", 3),
    server=NodeId("s", 4),
    codec=CodecName.BF16,
    chunk_bytes=1 << 20,
    chunk_count=7,
    servers=("s", "t"),
)


@pytest.mark.parametrize(
    "frame",
    [
        OPEN,
        wire.UpdateAccept(17),
        Decline(DeclineReason.NOT_READY, "no parameters yet"),
        Chunk(3, 0, b"12345678"),
        wire.Push(number=5, version=9, chunks=2, momentum=0.5, nesterov=True),
        wire.Push(number=1, version=0, chunks=0),
        wire.Pulled(18, 4),
    ],
)
def test_a_frame_survives(frame: wire.UpdateFrame) -> None:
    assert wire.decode_update(wire.encode_update(frame)) == frame


def test_a_chunk_in_the_form_of_another_implementation_is_read() -> None:
    message = pb.UpdateFrame(chunk={"data": b"1234", "index": 2}).SerializeToString()
    assert wire.decode_update(message) == Chunk(2, 0, b"1234")


@pytest.mark.parametrize(
    ("message", "text"),
    [
        (pb.UpdateFrame(), "of unknown type"),
        (pb.UpdateFrame(push={"number": 0}), "push.number"),
        (pb.UpdateFrame(push={"number": 1 << 63}), "push.number"),
        (pb.UpdateFrame(push={"number": 1, "chunks": 1 << 31}), "push.chunks"),
        (pb.UpdateFrame(push={"number": 1, "momentum": 1.0}), "push.momentum"),
        (pb.UpdateFrame(push={"number": 1, "momentum": -0.1}), "push.momentum"),
        (pb.UpdateFrame(push={"number": 1, "momentum": float("nan")}), "push.momentum"),
        (pb.UpdateFrame(pulled={"version": 1 << 63}), "pulled.version"),
        (pb.UpdateFrame(chunk={"index": 1 << 31}), "chunk index"),
        (pb.UpdateFrame(decline={"reason": 0}), "decline.reason"),
        (pb.UpdateFrame(open={"servers": ["s"] * (MAX_SERVERS + 1)}), "number of servers"),
        (pb.UpdateFrame(open={"run_id": "r", "schema": b"short"}), "schema"),
    ],
)
def test_a_frame_that_cannot_be_is_refused(message: pb.UpdateFrame, text: str) -> None:
    with pytest.raises(WireError, match=text):
        wire.decode_update(message.SerializeToString())


N0, N1 = NodeId("n0", 3), NodeId("n1", 4)


def test_a_request_survives() -> None:
    request = wire.WorldRequest(protocol=1, run_id=RunId("r"), source=N0, size=4)
    assert wire.decode_world_request(wire.encode_world_request(request)) == request


@pytest.mark.parametrize(
    "response",
    [
        wire.WorldResponse(source=N0, size=0),
        wire.WorldResponse(source=N0, size=2, members=(N0, N1), rendezvous=Address("[::1]:7400")),
        wire.WorldResponse(source=N0, size=2, refusal=Refusal(RefusalReason.RUN, "another run")),
    ],
)
def test_a_response_survives(response: wire.WorldResponse) -> None:
    assert wire.decode_world_response(wire.encode_world_response(response)) == response


def message(**changed: object) -> model_pb2.WorldResponse:
    fields = {"members": [{"name": "n0", "boot": 3}], "rendezvous": "h:1", **changed}
    return model_pb2.WorldResponse(source={"name": "n0", "boot": 3}, size=1, **fields)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("changed", "text"),
    [
        ({"rendezvous": ""}, "must be given together"),
        ({"members": []}, "must be given together"),
        ({"rendezvous": "h"}, "is not an address"),
        ({"rendezvous": "h:0"}, "'h:0' is not an address that can be dialed"),
        ({"rendezvous": "h\x00:1"}, "is not an address that can be dialed"),
        ({"members": [{"name": "n0"}, {"name": "n0", "boot": 1}]}, "has the same name twice"),
        ({"members": [{"name": "no/name"}]}, "is not a valid node name"),
        ({"rendezvous": "h" * 300 + ":1"}, "exceeds the limit"),
        ({"members": [{"name": f"n{number}"} for number in range(MAX_WORLD + 1)]}, "exceeds the limit"),
        ({"refusal": {"reason": 0}}, r"refusal\.reason: 0 is not one of"),
    ],
)
def test_a_response_that_cannot_be_is_refused(changed: dict[str, object], text: str) -> None:
    assert wire.decode_world_response(message().SerializeToString())
    with pytest.raises(WireError, match=text):
        wire.decode_world_response(message(**changed).SerializeToString())


@pytest.mark.parametrize("data", [b"\xff", b"x" * (1 << 20)])
def test_bytes_that_are_no_message_are_refused(data: bytes) -> None:
    for decode in (wire.decode_world_request, wire.decode_world_response):
        with pytest.raises(WireError):
            decode(data)
