"""Encode and decode membership messages: packets, and the request and response of a join.

Every decoded field is checked against a named limit. A violation raises `WireError` and changes nothing.

In its report, a node describes itself to users. Each text is cut to one line of limited length before it is sent;
otherwise a long message from a script or a disk would make a packet that other nodes refuse.

Of a join with another protocol, only the frozen fields are read, as all others may have another meaning there.

Three further calls serve a node that is about to start. The dial-back check finds out whether other nodes can connect
to it, and an upload measures how fast it can send. With the third call, the node asks for a name and is given one.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Annotated, Any

from adpsgd_node.core.assignment.order_seed import MAX_ORDER_SEED
from adpsgd_node.core.membership.config import (
    MAX_MEMBERS,
    MAX_PROGRESS_PER_PACKET,
    MAX_TOMBSTONES,
    MAX_UPDATES_PER_PACKET,
)
from adpsgd_node.core.membership.contact import SelfReport
from adpsgd_node.core.membership.member import Member, MemberState, Phase
from adpsgd_node.core.membership.monitor import MAX_QUEUED_PACKETS
from adpsgd_node.core.membership.packet import (
    Ack,
    JoinRequest,
    JoinResponse,
    Packet,
    Ping,
    PingRequest,
    Refusal,
)
from adpsgd_node.core.rate_history import REPORTED_SPANS, RateSpan
from adpsgd_node.core.run.best import MAX_BEST, Best, Choice, best_of
from adpsgd_node.core.run.epoch_spans import MAX_SPANS, EpochSpan, longest_of
from adpsgd_node.core.run.progress import MAX_PROGRESS_ENTRIES, ProgressEntry
from adpsgd_node.core.run.run_state import (
    NOTHING_KNOWN,
    Finish,
    LostProgress,
    NewestCheckpoint,
    Plateau,
    RunState,
    Target,
)
from adpsgd_node.core.tensor import COMPARED_BYTES
from adpsgd_node.errors import WireError
from adpsgd_node.ids import PROTOCOL_VERSION, RunId
from adpsgd_node.wire import check, limits
from adpsgd_node.wire.rule import (
    COUNT,
    DETAIL,
    FINITE,
    NAME,
    NOT_NEGATIVE,
    THIS_PROTOCOL,
    TOTAL,
    Rule,
    at_most,
    coder,
    expect,
    form,
    many,
    node,
    one_of,
    only,
    sized,
    text,
)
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
_TARGET = node("target", "target_boot")

DIGEST_LENGTH = 64
"""Length of a SHA-256 in hexadecimal digits."""

_REVISION = at_most(limits.MAX_REVISION)
BEST = form(Best, score=FINITE, samples=TOTAL, node=NAME)
EPOCH_SPANS = many(form(EpochSpan, first=TOTAL, end=TOTAL, node=NAME), MAX_SPANS).after_read(longest_of)
_CHOSEN: Rule[tuple[Best, ...]] = Rule(  # a choice has one evaluation or none
    lambda choice, path: (BEST.read(choice.best, f"{path}.best"),) if choice.HasField("best") else (),
    lambda best: {"best": BEST.write(best[0])} if best else {},
    inline=True,
)

MAX_LINE_BYTES = 200
"""Longest text in a report, in UTF-8 bytes: the response to `status` has the reports of thousands of members."""

MAX_DIAL_BACK_BYTES = 4 << 10
"""Largest request or response."""
_PORT = expect(lambda port: 0 < port <= 65535, "between 1 and 65535")

MAX_NAME_MESSAGE_BYTES = 1 << 10

UPLOAD_PIECE_BYTES = 32 << 10
"""Padding in a piece of an upload: so little that a slow link delivers several pieces within seconds."""
MAX_UPLOAD_PIECES = 128

encode_node_name, decode_node_name = coder(pb.NodeName, only("name", NAME), MAX_NAME_MESSAGE_BYTES)


def _digest(digest: str, path: str) -> str:
    if digest and not (len(digest) == DIGEST_LENGTH and set(digest) <= set("0123456789abcdef")):
        raise WireError(f"{path}: {digest[:DIGEST_LENGTH]!r} is not a hexadecimal SHA-256")
    return digest


_STATE = form(
    RunState,
    generation=_REVISION,
    begun_ms=TOTAL,
    target=form(Target, revision=_REVISION.at("target_revision"), samples=TOTAL.at("target_samples")).inlined(),
    dataset_size=TOTAL,
    order_seed=at_most(MAX_ORDER_SEED),
    finish=form(Finish, revision=_REVISION, samples=TOTAL, steps=TOTAL, extra=TOTAL, node=NAME, digest=Rule(_digest)),
    lost=form(
        LostProgress,
        revision=_REVISION.at("lost_revision"),
        samples=TOTAL.at("lost_samples"),
        steps=TOTAL.at("lost_steps"),
        extra=TOTAL.at("lost_extra"),
    ).inlined(),
    newest_checkpoint=form(
        NewestCheckpoint,
        samples=TOTAL.at("kept_samples"),
        steps=TOTAL.at("kept_steps"),
        node=NAME.or_empty().at("kept_by"),
    ).inlined(),
    choice=form(Choice, revision=_REVISION, best=_CHOSEN),
    best=many(BEST, MAX_BEST).after_read(best_of),
    earlier_target=TOTAL,
    best_since=TOTAL,
    target_steps=TOTAL,
    reference_batch=COUNT,
    reference_rate=NOT_NEGATIVE,
    reference_epoch_steps=COUNT,
    reference_steps=COUNT,
    reference_rows=COUNT,
    had=EPOCH_SPANS,
    plateau=form(
        Plateau,
        cuts=_REVISION,
        calls=_REVISION,
        bad=_REVISION,
        cooldown=_REVISION,
        best=FINITE,
        rate=NOT_NEGATIVE,
        recent_cuts=COUNT,
    ),
)
RUN = Rule(_STATE.read, lambda state: None if state == NOTHING_KNOWN else _STATE.write(state))
"""The state of a run. If nothing is known, the message omits the field."""


def _line(text: str) -> str:
    """Return `text` as one printable line, cut to `MAX_LINE_BYTES`."""
    line = " ".join(text.split())
    if not line.isprintable():
        line = "".join(character if character.isprintable() else "?" for character in line)
    encoded = line.encode()
    return line if len(encoded) <= MAX_LINE_BYTES else encoded[: MAX_LINE_BYTES - 3].decode(errors="ignore") + "…"


def _checked(text: str, field: str) -> str:
    check.at_most(len(text.encode()), MAX_LINE_BYTES, f"bytes of {field}")
    if not text.isprintable():
        raise WireError(f"{field}: {text!r} is not a single line of text")
    return text


REPORT = form(
    SelfReport,
    Rule(_checked, _line),
    loss=FINITE,
    checkpoint_age_s=NOT_NEGATIVE,
    problem_kind=Rule(_checked),
    exchanged_with=NAME.or_empty(),
    exchanged_age_s=NOT_NEGATIVE,
    rates=many(form(RateSpan, first=TOTAL, last=TOTAL, low=NOT_NEGATIVE, high=NOT_NEGATIVE), REPORTED_SPANS),
    batch=TOTAL,
)


def _source(message: pb.Packet | pb.JoinRequest | pb.JoinResponse, _path: str) -> Member:
    if not message.HasField("source"):
        raise WireError("source is missing: every message must name its sender")
    return _MEMBER.read(message.source, "source")


_SOURCE = Rule(_source, lambda member: {"source": _MEMBER.write(member)}, inline=True)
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
_VERSION = Rule(lambda version, _path: _line(version))
_JOIN_REQUEST = form(JoinRequest, version=_VERSION, **_KNOWN)
_JOIN_RESPONSE = form(JoinResponse, refusal=REFUSAL, version=_VERSION, **_KNOWN)


def _read_stranger(source: pb.Member) -> Member:
    """Return a node of another protocol from the frozen fields of its record. An unknown phase counts as JOINING."""
    phase = next((known for known in Phase if known.value == source.phase), Phase.JOINING)
    address = check.address(source.address, "source.address")
    return Member(node().read(source, "source"), address, 0, MemberState.ALIVE, phase)


def _read_join_request(message: pb.JoinRequest, path: str) -> JoinRequest:
    if message.protocol == PROTOCOL_VERSION:
        return _JOIN_REQUEST.read(message, path)
    source = _read_stranger(message.source)
    return JoinRequest(protocol=message.protocol, run_id=RunId(""), source=source, version=_line(message.version))


def _read_join_response(message: pb.JoinResponse, path: str) -> JoinResponse:
    if message.refusal.reason != pb.REFUSAL_REASON_PROTOCOL:
        THIS_PROTOCOL.read(message.protocol, "protocol")
        return _JOIN_RESPONSE.read(message, path)
    return JoinResponse(
        refusal=REFUSAL.read(message.refusal, "refusal"),
        source=_read_stranger(message.source),
        protocol=message.protocol,
        version=_line(message.version),
    )


encode_join_request, decode_join_request = coder(
    pb.JoinRequest, Rule(_read_join_request, _JOIN_REQUEST.write), limits.MAX_JOIN_BYTES
)
encode_join_response, decode_join_response = coder(
    pb.JoinResponse, Rule(_read_join_response, _JOIN_RESPONSE.write), limits.MAX_JOIN_BYTES
)


def encode_deliver_response(packets: Sequence[Packet]) -> bytes:
    """Encode the response to a packet: its ack, the packets that wait for a caller that nobody can dial, or none."""
    assert len(packets) <= MAX_QUEUED_PACKETS, f"{len(packets)} packets in one answer"
    return pb.DeliverResponse(packets=_PACKETS.write(tuple(packets))).SerializeToString()


def decode_deliver_response(data: bytes) -> tuple[Packet, ...]:
    """Decode the response to a packet. Raises `WireError`."""
    return _PACKETS.read(check.parsed(pb.DeliverResponse, data, limits.MAX_DELIVER_BYTES).packets, "packets")


@dataclass(frozen=True, slots=True, kw_only=True)
class DialBackRequest:
    """Asks a node to connect once to a port of the caller."""

    protocol: int
    run_id: RunId
    source: Annotated[str, NAME]
    """Name of the node that is about to start."""
    port: Annotated[int, _PORT]


@dataclass(frozen=True, slots=True, kw_only=True)
class DialBackResponse:
    refusal: Annotated[Refusal | None, REFUSAL] = None
    """None: the answering node connects to the caller."""
    caller_address: Annotated[str, text(limits.MAX_ADDRESS_LENGTH).at("caller")] = ""
    """Host from which the call came, as the answering node sees it."""
    clock_ms: Annotated[int, TOTAL.at("time_ms")] = 0
    """The answering node's clock, in milliseconds since the epoch."""


@dataclass(frozen=True, slots=True)
class UploadPiece:
    """Data that only serves to measure a link; without padding, it confirms such a piece."""

    run_id: RunId
    padding: Annotated[bytes, sized(UPLOAD_PIECE_BYTES).or_empty()] = b""


encode_upload_piece, decode_upload_piece = coder(pb.UploadPiece, form(UploadPiece), 2 * UPLOAD_PIECE_BYTES)
encode_dial_back_request, decode_dial_back_request = coder(
    pb.DialBackRequest, form(DialBackRequest), MAX_DIAL_BACK_BYTES
)
encode_dial_back_response, decode_dial_back_response = coder(
    pb.DialBackResponse, form(DialBackResponse), MAX_DIAL_BACK_BYTES
)
