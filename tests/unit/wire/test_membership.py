"""Packets, joins, a run's state and what a node says of itself survive the wire; what no node sends is refused."""

from __future__ import annotations

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from adpsgd_node.core.membership import config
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
    RefusalReason,
)
from adpsgd_node.core.rate_history import REPORTED_SPANS, RateSpan
from adpsgd_node.core.run.best import Best, Choice
from adpsgd_node.core.run.progress import MAX_PROGRESS_ENTRIES, ProgressEntry
from adpsgd_node.core.run.run_state import (
    NOTHING_KNOWN,
    Buffers,
    Finish,
    LostProgress,
    NewestCheckpoint,
    RunState,
    Target,
)
from adpsgd_node.core.tensor import COMPARED_BYTES
from adpsgd_node.errors import WireError
from adpsgd_node.ids import MAX_BOOT, PROTOCOL_VERSION, Address, NodeId, RunId
from adpsgd_node.wire import limits
from adpsgd_node.wire import membership as wire
from adpsgd_node.wire.v1 import membership_pb2 as pb

LONGEST_NAME = "n" * 63
LONGEST_ADDRESS = Address(".".join(["h" * 63] * 4) + ":65535")

node = st.builds(NodeId, st.sampled_from(["a", "node-1.x_y", LONGEST_NAME]), st.integers(0, MAX_BOOT))
address = st.sampled_from([Address("a:1"), Address("[::1]:7000"), LONGEST_ADDRESS])
member = st.builds(
    Member,
    node,
    address,
    st.integers(0, limits.MAX_INCARNATION),
    st.sampled_from(MemberState),
    st.sampled_from(Phase),
    st.booleans(),
    st.sampled_from(["", "b", LONGEST_NAME]),
    compared=st.sampled_from([b"", b"c" * COMPARED_BYTES]),
)
count = st.integers(0, limits.MAX_COUNT)
progress = st.lists(st.builds(ProgressEntry, node, count, count), max_size=5).map(tuple)
sequence = st.integers(0, MAX_BOOT)
body = st.one_of(
    st.none(),
    st.builds(Ping, sequence, node),
    st.builds(Ack, sequence),
    st.builds(PingRequest, sequence, node, address),
)
protocol = st.integers(0, 2**32 - 1)
run = st.just(RunId("run"))
members = st.lists(member, max_size=5).map(tuple)
number = st.none() | st.floats(0, 1e12)
report = st.none() | st.builds(
    SelfReport,
    version=st.just("0.2.0"),
    loss=st.none() | st.floats(allow_nan=False, allow_infinity=False),
    checkpoint_age_s=number,
    stalled=st.booleans(),
    exchanged_with=st.sampled_from(["", "b", LONGEST_NAME]),
)
packet = st.builds(
    Packet, protocol=protocol, run_id=run, source=member, updates=members, progress=progress, body=body, report=report
)
REASONS = [reason for reason in RefusalReason if reason is not RefusalReason.PROTOCOL]
refusal = st.none() | st.builds(Refusal, st.sampled_from(REASONS), st.text(max_size=20))


@given(
    st.builds(
        JoinRequest, protocol=st.just(PROTOCOL_VERSION), run_id=run, source=member, progress=progress, members=members
    ),
    st.builds(JoinResponse, refusal=refusal, source=member, members=members, progress=progress),
)
def test_join_request_and_response_come_back_as_they_were(request: JoinRequest, response: JoinResponse) -> None:
    assert wire.decode_join_request(wire.encode_join_request(request)) == request
    assert wire.decode_join_response(wire.encode_join_response(response)) == response


LARGEST = Member(
    NodeId(LONGEST_NAME, MAX_BOOT),
    LONGEST_ADDRESS,
    limits.MAX_INCARNATION,
    MemberState.SUSPECT,
    Phase.POISONED,
    outbound_only=True,
    suspected_by=LONGEST_NAME,
    compared=bytes(COMPARED_BYTES),
)
LARGEST_REPORT = SelfReport(
    version="v" * wire.MAX_LINE_BYTES,
    device="d" * wire.MAX_LINE_BYTES,
    loss=-1e300,
    checkpoint_age_s=1e300,
    problem="p" * wire.MAX_LINE_BYTES,
    problem_kind="k" * wire.MAX_LINE_BYTES,
    stalled=True,
    busy="b" * wire.MAX_LINE_BYTES,
    exchanged_with=LONGEST_NAME,
    exchanged_age_s=1e300,
    rates=(RateSpan(limits.MAX_TOTAL, limits.MAX_TOTAL, 1e-300, 1e300),) * REPORTED_SPANS,
    batch=limits.MAX_TOTAL,
)
LARGEST_ENTRY = ProgressEntry(NodeId(LONGEST_NAME, MAX_BOOT), limits.MAX_COUNT, limits.MAX_COUNT)


def test_largest_packet_a_node_may_send_fits_the_byte_limit() -> None:
    sent = Packet(
        protocol=2**32 - 1,
        run_id=RunId(LONGEST_NAME),
        source=LARGEST,
        updates=(LARGEST,) * config.MAX_UPDATES_PER_PACKET,
        progress=(LARGEST_ENTRY,) * (config.MAX_PROGRESS_PER_PACKET + 1),
        body=PingRequest(2**64 - 1, LARGEST.id, LARGEST.address),
        report=LARGEST_REPORT,
    )
    assert wire.decode_packet(wire.encode_packet(sent)) == sent


def test_largest_join_answer_a_node_may_send_fits_the_byte_limit() -> None:
    sent = JoinResponse(
        refusal=None,
        source=LARGEST,
        members=(LARGEST,) * (config.MAX_MEMBERS + config.MAX_TOMBSTONES),
        progress=(LARGEST_ENTRY,) * MAX_PROGRESS_ENTRIES,
    )
    assert len(wire.encode_join_response(sent)) <= limits.MAX_JOIN_BYTES
    asked = JoinRequest(
        protocol=PROTOCOL_VERSION,
        run_id=RunId(LONGEST_NAME),
        source=LARGEST,
        progress=sent.progress,
        members=sent.members,
    )
    assert wire.decode_join_request(wire.encode_join_request(asked)) == asked


def test_more_members_than_a_run_can_have_are_refused_in_question_and_answer() -> None:
    too_many = pb.JoinRequest(protocol=PROTOCOL_VERSION, run_id="run", source=good().source)
    too_many.members.extend([good().source] * (config.MAX_MEMBERS + config.MAX_TOMBSTONES + 1))
    with pytest.raises(WireError, match="number of members"):
        wire.decode_join_request(too_many.SerializeToString())
    answer = pb.JoinResponse(protocol=PROTOCOL_VERSION, source=good().source, members=too_many.members)
    with pytest.raises(WireError, match="number of members"):
        wire.decode_join_response(answer.SerializeToString())


def good() -> pb.Packet:
    source = pb.Member(name="a", boot=1, address="a:1", state=pb.MEMBER_STATE_ALIVE, phase=pb.PHASE_IDLE)
    return pb.Packet(protocol=PROTOCOL_VERSION, run_id="run", source=source)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda p: p.ClearField("source"), "source is missing"),
        (lambda p: setattr(p, "run_id", ""), "run_id"),
        (lambda p: setattr(p.source, "name", "no spaces please"), r"source\.name"),
        (lambda p: setattr(p.source, "name", "n" * 64), r"source\.name"),
        (lambda p: setattr(p.source, "boot", MAX_BOOT + 1), r"boot of source"),
        (lambda p: p.progress.add(name="a", boot=MAX_BOOT + 1), r"boot of progress"),
        (lambda p: setattr(p.source, "address", "nowhere"), "is not host:port"),
        (lambda p: setattr(p.source, "address", "a:0"), "is not host:port"),
        (lambda p: setattr(p.source, "address", "a:65536"), "is not host:port"),
        (lambda p: setattr(p.source, "address", "a b:1"), "is not host:port"),
        (lambda p: setattr(p.source, "address", "h" * 260 + ":1"), r"length of source\.address"),
        (lambda p: setattr(p.source, "state", 0), r"source\.state"),
        (lambda p: setattr(p.source, "phase", 99), r"source\.phase"),
        (lambda p: setattr(p.source, "suspected_by", "no spaces please"), r"source\.suspected_by"),
        (lambda p: setattr(p.source, "incarnation", limits.MAX_INCARNATION + 1), "incarnation"),
        (lambda p: p.updates.extend([p.source] * (config.MAX_UPDATES_PER_PACKET + 1)), "number of updates"),
        (
            lambda p: p.progress.extend([pb.ProgressEntry(name="a")] * (config.MAX_PROGRESS_PER_PACKET + 2)),
            "number of progress entries",
        ),
        (lambda p: p.progress.add(name="a", steps=limits.MAX_COUNT + 1), r"progress\.steps"),
        (lambda p: p.progress.add(name="a", samples=limits.MAX_COUNT + 1), r"progress\.samples"),
        (lambda p: p.ping.SetInParent(), r"ping\.target"),
        (lambda p: setattr(p.ping_request, "target", "a"), r"ping_request\.target_address"),
    ],
)
def test_field_beyond_its_limit_is_refused_by_name(change: object, message: str) -> None:
    bad = good()
    wire.decode_packet(bad.SerializeToString())
    change(bad)  # type: ignore[operator]
    with pytest.raises(WireError, match=message):
        wire.decode_packet(bad.SerializeToString())


@given(st.lists(packet, max_size=3))
def test_packets_come_back_as_they_were_alone_and_in_an_answer(sent: list[Packet]) -> None:
    assert [wire.decode_packet(wire.encode_packet(each)) for each in sent] == sent
    answer = wire.encode_deliver_response(sent)
    assert wire.decode_deliver_response(answer) == tuple(sent)
    assert bool(answer) == bool(sent)


def test_more_packets_than_can_wait_and_oversized_ones_are_refused() -> None:
    message = pb.DeliverResponse(packets=[good()] * (MAX_QUEUED_PACKETS + 1))
    with pytest.raises(WireError, match="number of packets"):
        wire.decode_deliver_response(message.SerializeToString())
    with pytest.raises(WireError, match="DeliverResponse"):
        wire.decode_deliver_response(bytes(limits.MAX_DELIVER_BYTES + 1))
    with pytest.raises(WireError, match="length of Packet"):
        wire.decode_packet(b"\xff" * (limits.MAX_PACKET_BYTES + 1))


def test_overlong_detail_of_a_refusal_is_cut_by_the_sender() -> None:
    sent = JoinResponse(refusal=Refusal(RefusalReason.FULL, "x" * (limits.MAX_DETAIL_LENGTH + 1)), source=LARGEST)
    received = wire.decode_join_response(wire.encode_join_response(sent)).refusal
    assert received is not None
    assert received.detail == "x" * limits.MAX_DETAIL_LENGTH


STATE = RunState(
    generation=1,
    begun_ms=2,
    target=Target(3, 4),
    dataset_size=13,
    finish=Finish(5, 6, 7, "a", "0f" * 32),
    lost=LostProgress(8, 9, 10),
    newest_checkpoint=NewestCheckpoint(11, 12, "b"),
    buffers=Buffers.OWN,
    best=(Best(0.5, 20, "b", 1 << 63), Best(-1.5, 21, "a", 2)),
    best_since=6,
    target_steps=14,
    choice=Choice(2, (Best(0.5, 20, "b", 3),)),
)


def test_the_state_of_a_run_comes_back_as_it_was() -> None:
    sent = pb.RunState(**wire.RUN.write(STATE))
    assert wire.RUN.read(pb.RunState.FromString(sent.SerializeToString()), "run") == STATE
    assert wire.RUN.write(NOTHING_KNOWN) is None
    assert wire.RUN.read(pb.RunState(), "run") == NOTHING_KNOWN


@pytest.mark.parametrize(
    ("message", "named"),
    [
        (pb.RunState(buffers=7), r"run\.buffers: 7"),
        (pb.RunState(best=[pb.Best(score=float("nan"), node="a")]), r"run\.best\.score: nan"),
        (pb.RunState(best=[pb.Best(node="a")] * 5), r"run\.best: 5 exceeds the limit of 4"),
    ],
)
def test_a_state_that_no_run_has_is_refused_by_name(message: pb.RunState, named: str) -> None:
    with pytest.raises(WireError, match=named):
        wire.RUN.read(message, "run")


def passed_on(report: SelfReport) -> SelfReport:
    message = pb.SelfReport(**wire.REPORT.write(report))
    return wire.REPORT.read(pb.SelfReport.FromString(message.SerializeToString()), "report")


@given(st.text(st.characters(), max_size=400))
def test_whatever_a_node_has_to_say_its_peers_can_read(text: str) -> None:
    heard = passed_on(SelfReport(version=text, device=text, problem=text, busy=text))
    assert heard.version == heard.device == heard.problem == heard.busy
    assert heard.problem.isprintable()
    assert len(heard.problem.encode()) <= wire.MAX_LINE_BYTES


def test_long_text_of_several_lines_becomes_one_that_ends_in_an_ellipsis() -> None:
    heard = passed_on(SelfReport(problem="cannot write\n  to \x1b[31m/out\x1b[0m: " + "x" * 300))
    assert heard.problem.startswith("cannot write to ?[31m/out?[0m: xxx")
    assert heard.problem.endswith("x…")


def test_what_is_not_known_stays_so() -> None:
    assert passed_on(SelfReport()) == SelfReport()
    assert passed_on(SelfReport(problem="late", problem_kind="slowed")).problem_kind == "slowed"
    assert passed_on(SelfReport(loss=0.0, checkpoint_age_s=0.0)) == SelfReport(loss=0.0, checkpoint_age_s=0.0)


@pytest.mark.parametrize(
    ("message", "named"),
    [
        (pb.SelfReport(version="v" * (wire.MAX_LINE_BYTES + 1)), "version"),
        (pb.SelfReport(device="a\nb"), "device"),
        (pb.SelfReport(problem="\x1b[2J"), "problem"),
        (pb.SelfReport(problem_kind="a\nb"), "problem_kind"),
        (pb.SelfReport(busy="\u202egnp.exe"), "busy"),
        (pb.SelfReport(loss=math.nan), "loss"),
        (pb.SelfReport(checkpoint_age_s=-1.0), "checkpoint_age_s"),
        (pb.SelfReport(exchanged_with="../a"), "exchanged_with"),
        (pb.SelfReport(exchanged_age_s=math.inf), "exchanged_age_s"),
        (pb.SelfReport(rates=[pb.RateSpan(low=math.nan)]), "rates.low"),
        (pb.SelfReport(rates=[pb.RateSpan()] * (REPORTED_SPANS + 1)), "rates"),
    ],
)
def test_what_no_node_would_say_is_refused_by_name(message: pb.SelfReport, named: str) -> None:
    with pytest.raises(WireError, match=named):
        wire.REPORT.read(message, "report")
