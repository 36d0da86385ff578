"""What nodes tell each other about samples comes back as it was, and what no node would send is refused."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from adpsgd_node.core.assignment.lanes import MAX_GIFTS, Gift, LaneReport
from adpsgd_node.core.assignment.message import (
    MAX_LAPSES,
    MAX_RANGES,
    MAX_WAITING,
    Answer,
    Ask,
    Assignment,
    Gossip,
    Lapse,
    Reservation,
)
from adpsgd_node.core.assignment.protocol import GOSSIPED_RESERVATIONS
from adpsgd_node.core.assignment.ranges import EMPTY, Ranges
from adpsgd_node.errors import OversizeError, WireError
from adpsgd_node.ids import MAX_BOOT, PROTOCOL_VERSION, NodeId, RunId
from adpsgd_node.wire.samples import MAX_NEWS_BYTES, MAX_POSITION, SampleNews, decode_sample_news, encode_sample_news
from adpsgd_node.wire.v1 import samples_pb2 as pb

LONGEST_NAME = "n" * 63

node = st.builds(NodeId, st.sampled_from(["a", "node-1.x_y", LONGEST_NAME]), st.integers(0, MAX_BOOT))
position = st.integers(0, MAX_POSITION)
ranges = st.lists(st.tuples(st.integers(0, 1 << 40), st.integers(0, 1 << 40)), max_size=MAX_RANGES).map(Ranges.of)
reservation = st.builds(
    Reservation,
    node=node,
    number=position,
    held=ranges,
    kept=ranges,
    trained=ranges,
    load=position,
    speed=st.just(0.0) | st.floats(1e-9, 1e12),
    batch=st.integers(1, 1 << 31),
    asks=position,
    waiting=st.lists(position, max_size=MAX_WAITING).map(tuple),
    heir=st.none() | node,
    counted=st.none() | position,
)
assignment = st.just(Assignment()) | st.builds(
    Assignment,
    term=position,
    assigner=node,
    number=position,
    opened=st.just(1 << 50),
    completed_offset=st.integers(0, 1 << 50),
    lapses=st.lists(st.builds(Lapse, node, position), max_size=MAX_LAPSES).map(tuple),
    repeats=ranges,
)


@st.composite
def news(draw: st.DrawFn) -> SampleNews:
    reservations = draw(st.lists(reservation, min_size=1, max_size=4).map(tuple))
    return SampleNews(
        protocol=PROTOCOL_VERSION,
        run_id=RunId("run"),
        source=reservations[0].node,
        size=draw(position),
        gossip=Gossip(draw(assignment), reservations),
        ask=draw(st.none() | st.builds(Ask, position, st.just(reservations[0]))),
        answer=draw(st.none() | st.builds(Answer, position, ranges, st.just(reservations[0]))),
    )


@given(news())
def test_news_come_back_as_they_were(sent: SampleNews) -> None:
    received = decode_sample_news(encode_sample_news(sent))
    assert received == sent
    for field in ("opened", "completed_offset", "lapses", "repeats"):  # they do not count when assignments are compared
        assert getattr(received.gossip.assignment, field) == getattr(sent.gossip.assignment, field)


def ordinary(**changes: object) -> SampleNews:
    me = Reservation(node=NodeId("a", 1), number=3, held=Ranges(((10, 20), (30, 31))), load=11, speed=2.5, batch=8)
    sent = SampleNews(
        protocol=PROTOCOL_VERSION, run_id=RunId("run"), source=me.node, size=100, gossip=Gossip(Assignment(), (me,))
    )
    return replace(sent, **changes)  # type: ignore[arg-type]


def test_an_ask_takes_less_than_two_hundred_bytes() -> None:
    """A node sends one for each reservation, so it has to stay small."""
    sent = ordinary()
    assert len(encode_sample_news(replace(sent, ask=Ask(4, sent.gossip.reservations[0])))) < 200


def test_largest_news_of_a_node_fit_the_limit() -> None:
    """Each number takes its largest size: gaps and lengths of 2**56 in all ranges."""
    far = 1 << 56
    spans = Ranges(tuple((2 * number * far + far, 2 * number * far + 2 * far) for number in range(MAX_RANGES)))
    largest = Reservation(
        node=NodeId(LONGEST_NAME, MAX_BOOT),
        number=MAX_POSITION,
        held=spans,
        kept=spans,
        trained=spans,
        load=MAX_POSITION,
        speed=0.1,
        batch=(1 << 32) - 1,
        asks=MAX_POSITION,
        waiting=(MAX_POSITION,) * MAX_WAITING,
        heir=NodeId(LONGEST_NAME, MAX_BOOT),
        counted=MAX_POSITION,
    )
    lapse = Lapse(largest.node, MAX_POSITION)
    everything = Assignment(MAX_POSITION, largest.node, MAX_POSITION, MAX_POSITION, MAX_POSITION, (lapse,) * MAX_LAPSES)
    sent = SampleNews(
        protocol=PROTOCOL_VERSION,
        run_id=RunId(LONGEST_NAME),
        source=largest.node,
        size=MAX_POSITION,
        gossip=Gossip(replace(everything, repeats=spans), (largest,) * (GOSSIPED_RESERVATIONS + 1)),
        ask=Ask(MAX_POSITION, largest),
        answer=Answer(MAX_POSITION, spans, largest),
    )
    assert decode_sample_news(encode_sample_news(sent)) == sent


def test_more_bytes_than_any_node_sends_are_refused_unread() -> None:
    with pytest.raises(OversizeError, match="SampleNews"):
        decode_sample_news(bytes(MAX_NEWS_BYTES + 1))


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        (lambda it: it.ClearField("claims"), "reservation of the sender first"),
        (lambda it: setattr(it.claims[0].node, "name", "b"), "reservation of the sender first"),
        (lambda it: setattr(it.source, "name", "a/b"), "source: 'a/b' is not a valid node name"),
        (lambda it: setattr(it, "run_id", ""), "not a valid run id"),
        (lambda it: setattr(it, "size", MAX_POSITION + 1), "size"),
        (lambda it: setattr(it.deal, "floor", 1), "floor"),
        (lambda it: setattr(it.deal, "term", (1 << 64) - 1), "term"),
        (lambda it: it.deal.lapses.extend([pb.SampleLapse(node=it.source)] * (MAX_LAPSES + 1)), "lapses"),
        (lambda it: it.claims.extend([it.claims[0]] * 32), "claims"),
        (lambda it: setattr(it.claims[0], "number", (1 << 64) - 1), r"claims\.number"),
        (lambda it: setattr(it.claims[0], "speed", float("nan")), "speed"),
        (lambda it: setattr(it.claims[0], "speed", float("inf")), "speed"),
        (lambda it: setattr(it.claims[0], "speed", -1.0), "speed"),
        (lambda it: setattr(it.claims[0], "speed", 1e-300), "speed"),
        (lambda it: setattr(it.claims[0], "load", (1 << 64) - 1), "load"),
        (lambda it: it.claims[0].waiting.extend([1] * (MAX_WAITING + 1)), "waiting"),
        (lambda it: it.claims[0].held.append(1), "held: expected pairs"),
        (lambda it: it.claims[0].held.extend([5, 0]), "held: a range is empty"),
        (lambda it: it.claims[0].held.extend([0, 5]), "held: a range is empty, or begins where the one before ends"),
        (lambda it: it.claims[0].kept.extend([1, 1] * (MAX_RANGES + 1)), r"ranges of claims\.kept"),
        (lambda it: it.claims[0].trained.extend([(1 << 64) - 1, 1]), "trained"),
        (lambda it: it.answer.ranges.extend([1 << 62, 1 << 62]), "answer"),
    ],
)
def test_what_no_node_sends_is_refused_by_name(change: Callable[[pb.SampleNews], None], reason: str) -> None:
    message = pb.SampleNews.FromString(encode_sample_news(ordinary()))
    decode_sample_news(message.SerializeToString())
    change(message)
    with pytest.raises(WireError, match=reason):
        decode_sample_news(message.SerializeToString())


def test_a_batch_of_none_counts_as_one() -> None:
    """Others divide by it."""
    message = pb.SampleNews.FromString(encode_sample_news(ordinary()))
    message.claims[0].batch = 0
    received = decode_sample_news(message.SerializeToString())
    assert received.gossip.reservations[0].batch == 1
    assert received.gossip.reservations[0].kept == EMPTY


def with_lane(lane: LaneReport) -> SampleNews:
    source = NodeId("a", 1)
    gossip = Gossip(Assignment(), (Reservation(node=source),))
    return SampleNews(protocol=PROTOCOL_VERSION, run_id=RunId("run"), source=source, size=0, gossip=gossip, lane=lane)


def test_a_lane_and_digests_of_batches_come_back_as_they_were() -> None:
    sent = replace(with_lane(LaneReport(1, 2, 30, 0.5, 2.0, (Gift(40, 50, 1, 0, 8),))), batch_digests=(1, 2**32 - 1))
    assert decode_sample_news(encode_sample_news(sent)) == sent


@pytest.mark.parametrize(
    "wrong",
    [
        {"count": 0},
        {"head": 1 << 60},
        {"speed": float("nan")},
        {"pace_s": float("inf")},
        {"gifts": (Gift(0, 1 << 60, 1, 0, 0),)},
        {"gifts": (Gift(0, 1, 1, 0, 0),) * (MAX_GIFTS + 1)},
    ],
)
def test_a_lane_beyond_its_limits_is_refused(wrong: dict[str, object]) -> None:
    with pytest.raises(WireError, match="lane"):
        decode_sample_news(encode_sample_news(with_lane(replace(LaneReport(1, 2), **wrong))))
