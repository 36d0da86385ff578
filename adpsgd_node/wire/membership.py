"""Encode and decode membership messages: packets, and the request and response of a join.

Every decoded field is checked against a named limit. A violation raises `WireError` and changes nothing.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from adpsgd_node.core.frozen_digests import COMPARED_BYTES
from adpsgd_node.core.membership.config import (
    MAX_MEMBERS,
    MAX_PROGRESS_PER_PACKET,
    MAX_TOMBSTONES,
    MAX_UPDATES_PER_PACKET,
)
from adpsgd_node.core.membership.mailbox import MAX_QUEUED_PACKETS
from adpsgd_node.core.membership.member import Member
from adpsgd_node.core.membership.packet import (
    Ack,
    JoinRequest,
    JoinResponse,
    Packet,
    Ping,
    PingRequest,
    Refusal,
)
from adpsgd_node.core.progress import MAX_PROGRESS_ENTRIES, ProgressEntry
from adpsgd_node.errors import WireError
from adpsgd_node.wire import check, limits
from adpsgd_node.wire.rule import COUNT, DETAIL, NAME, Rule, at_most, coder, form, many, node, one_of, sized
from adpsgd_node.wire.run import RUN
from adpsgd_node.wire.self_report import REPORT
from adpsgd_node.wire.v1 import membership_pb2 as pb

REFUSAL = form(Refusal, detail=DETAIL)
PROGRESS_ENTRY = form(ProgressEntry, node=node(), steps=COUNT, samples=COUNT, extra=COUNT, exchanges=COUNT)
COMPARED = sized(COMPARED_BYTES).or_empty()
"""A digest of compared tensors, or none."""

_MEMBER = form(
    Member,
    id=node(),
    incarnation=at_most(limits.MAX_INCARNATION),
    suspected_by=NAME.or_empty(),
    compared=COMPARED,
    votes_end=at_most(1 + limits.MAX_REVISION),
)


def _source(message: pb.Packet | pb.JoinRequest | pb.JoinResponse, _path: str) -> Member:
    if not message.HasField("source"):
        raise WireError("source is missing: every message must name its sender")
    return _MEMBER.read(message.source, "source")


_SOURCE = Rule(_source, lambda member: {"source": _MEMBER.write(member)}, inline=True)
_TARGET = node("target", "target_boot")
_PACKET = form(
    Packet,
    source=_SOURCE,
    updates=many(_MEMBER, MAX_UPDATES_PER_PACKET),
    progress=many(PROGRESS_ENTRY, 1 + MAX_PROGRESS_PER_PACKET, "progress entries"),  # 1: its own
    body=one_of("body", ping=form(Ping, target=_TARGET), ack=form(Ack), ping_request=form(PingRequest, target=_TARGET)),
    run=RUN,
    report=REPORT,
)
_PACKETS = many(_PACKET, MAX_QUEUED_PACKETS)
_KNOWN: dict[str, Rule[Any]] = {
    "source": _SOURCE,
    "members": many(_MEMBER, MAX_MEMBERS + MAX_TOMBSTONES),
    "progress": many(PROGRESS_ENTRY, MAX_PROGRESS_ENTRIES, "progress entries"),
    "run": RUN,
}
"""What both sides of a join tell each other."""

encode_packet, decode_packet = coder(pb.Packet, _PACKET, limits.MAX_PACKET_BYTES)
encode_join_request, decode_join_request = coder(pb.JoinRequest, form(JoinRequest, **_KNOWN), limits.MAX_JOIN_BYTES)
encode_join_response, decode_join_response = coder(
    pb.JoinResponse, form(JoinResponse, refusal=REFUSAL, **_KNOWN), limits.MAX_JOIN_BYTES
)


def encode_deliver_response(packets: Sequence[Packet]) -> bytes:
    """Encode the response to a packet: its ack, the packets that wait for a caller that nobody can dial, or none."""
    assert len(packets) <= MAX_QUEUED_PACKETS, f"{len(packets)} packets in one answer"
    return pb.DeliverResponse(packets=_PACKETS.write(tuple(packets))).SerializeToString()


def decode_deliver_response(data: bytes) -> tuple[Packet, ...]:
    """Decode the response to a packet. Raises `WireError`."""
    return _PACKETS.read(check.parsed(pb.DeliverResponse, data, limits.MAX_DELIVER_BYTES).packets, "packets")
