"""What a node reads of a node with another protocol: the frozen fields, and nothing else.

Never change the bytes here. Released nodes send and expect them, and could no longer say why they are refused.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import pytest
from google.protobuf.message import Message

from adpsgd_node.core.membership.member import Member, MemberState, Phase
from adpsgd_node.core.membership.packet import JoinRequest, JoinResponse, Refusal, RefusalReason
from adpsgd_node.core.run.run_state import NOTHING_KNOWN
from adpsgd_node.errors import WireError
from adpsgd_node.ids import PROTOCOL_VERSION, Address, NodeId, RunId
from adpsgd_node.net.transport import Method
from adpsgd_node.wire import membership as wire
from adpsgd_node.wire.agreement import decode_report
from adpsgd_node.wire.code import decode_code_request
from adpsgd_node.wire.model import decode_offer_request, decode_offer_response
from adpsgd_node.wire.relay import decode_relay_request
from adpsgd_node.wire.samples import decode_sample_news
from adpsgd_node.wire.v1 import agreement_pb2, membership_pb2, model_pb2, relay_pb2, samples_pb2

NODE = Member(NodeId("b", 7), Address("b:7400"), 0, MemberState.ALIVE, Phase.TRAINING)
SOURCE = b"\x11\n\x01b\x10\x07\x1a\x06b:7400(\x010\x04"
"""Length and fields of `NODE`."""
REQUEST = b"\x08\x63\x12\x03run\x1a" + SOURCE + b":\x0599.0a"
REFUSAL = b"\n\x07\x08\x02\x12\x03why\x12" + SOURCE + b"0\x63:\x0599.0a"
OFFER_REFUSAL = b"\n\x07\x08\x02\x12\x03why\x12\x05\n\x01b\x10\x07"
WHY = Refusal(RefusalReason.PROTOCOL, "why")


def test_the_paths_of_a_first_contact_are_frozen() -> None:
    assert [method.value for method in (Method.JOIN, Method.OFFER, Method.NAME)] == [
        "/adpsgd.v1.Membership/Join",
        "/adpsgd.v1.Model/Offer",
        "/adpsgd.v1.Membership/Name",
    ]
    assert wire.encode_node_name("b") == b"\n\x01b"


def test_the_join_request_is_frozen() -> None:
    request = JoinRequest(protocol=99, run_id=RunId("run"), source=NODE, version="99.0a")
    assert wire.encode_join_request(request) == REQUEST
    assert wire.decode_join_request(REQUEST) == replace(request, run_id=RunId(""))


def test_the_refusal_of_a_join_is_frozen() -> None:
    response = JoinResponse(refusal=WHY, source=NODE, protocol=99, version="99.0a")
    assert wire.encode_join_response(response) == REFUSAL
    assert wire.decode_join_response(REFUSAL) == response


def test_an_offer_and_its_refusal_are_frozen() -> None:
    request = decode_offer_request(b'\x08\x63"\x05\n\x01b\x10\x07')
    assert (request.protocol, request.source) == (99, NODE.id)
    sent = model_pb2.OfferResponse(source={"name": "b", "boot": 7}, refusal={"reason": 2, "detail": "why"})
    assert sent.SerializeToString() == OFFER_REFUSAL
    response = decode_offer_response(OFFER_REFUSAL)
    assert (response.source, response.refusal) == (NODE.id, WHY)


def test_fields_that_another_protocol_fills_differently_do_not_hide_the_refusal() -> None:
    request, response = membership_pb2.JoinRequest.FromString(REQUEST), membership_pb2.JoinResponse.FromString(REFUSAL)
    for message in (request, response):
        message.source.phase = message.source.state = message.run.adascale = 77
        message.members.add(name="no name")
        message.version = "99.0\n" + "x" * 1000
    for read in (
        wire.decode_join_request(request.SerializeToString()),
        wire.decode_join_response(response.SerializeToString()),
    ):
        assert (read.source, read.members, read.run) == (replace(NODE, phase=Phase.JOINING), (), NOTHING_KNOWN)
        assert read.version.startswith("99.0 xx")
        assert len(read.version.encode()) <= wire.MAX_LINE_BYTES


def test_the_state_in_a_refused_offer_is_not_read() -> None:
    sent = model_pb2.OfferResponse.FromString(OFFER_REFUSAL)
    sent.has_model, sent.run.begun_ms = True, 5
    read = decode_offer_response(sent.SerializeToString())
    assert (read.has_model, read.run) == (False, NOTHING_KNOWN)


@pytest.mark.parametrize("protocol", [0, PROTOCOL_VERSION - 1, PROTOCOL_VERSION + 1])
@pytest.mark.parametrize(
    ("kind", "decode"),
    [
        (membership_pb2.JoinResponse, wire.decode_join_response),
        (membership_pb2.CodeRequest, decode_code_request),
        (samples_pb2.SampleNews, decode_sample_news),
        (agreement_pb2.PassReport, decode_report),
        (relay_pb2.RelayRequest, decode_relay_request),
    ],
)
def test_a_message_of_another_protocol_is_rejected(
    kind: type[Message], decode: Callable[[bytes], object], protocol: int
) -> None:
    with pytest.raises(WireError, match=f"protocol: {protocol} is not this node's protocol"):
        decode(kind(protocol=protocol).SerializeToString())
