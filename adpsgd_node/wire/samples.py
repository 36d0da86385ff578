"""Encode and decode what nodes tell each other about the samples that they train.

On the wire, an assignment is a `deal`, its assigner the `dealer`, its completed offset the `floor`, and a reservation a
`claim`.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Annotated

from adpsgd_node.core.assignment import lanes
from adpsgd_node.core.assignment.data_sums import NO_SUMS, DataSums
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
from adpsgd_node.core.assignment.ranges import Ranges, Span
from adpsgd_node.core.assignment.same_batches import COMPARED_STEPS, BatchDigests
from adpsgd_node.errors import WireError
from adpsgd_node.ids import NodeId, RunId
from adpsgd_node.wire import check
from adpsgd_node.wire.model import DATA_SUMS
from adpsgd_node.wire.rule import AS_IS, NODE, THIS_PROTOCOL, Rule, at_most, coder, expect, form, many, unsent
from adpsgd_node.wire.v1 import samples_pb2

MAX_NEWS_BYTES = 128 * 1024
MAX_RESERVATIONS = 32
"""Most reservations in one message."""
MAX_POSITION = 1 << 62
"""Largest position or number that is accepted."""
SPEEDS = (1e-9, 1e12)
"""Slowest and fastest training that is accepted, in samples per second."""


def _spans(ranges: Ranges) -> Iterable[int]:
    """Yield two numbers for each range: the gap after the one before, and the length. Small numbers take few bytes."""
    end = 0
    for start, stop in ranges.spans:
        yield start - end
        yield stop - start
        end = stop


def _ranges(numbers: Sequence[int], field: str) -> Ranges:
    """Return the ranges that `_spans` has turned into numbers. Raises `WireError`."""
    check.at_most(len(numbers), 2 * MAX_RANGES, f"ranges of {field}")
    if len(numbers) % 2:
        raise WireError(f"{field}: expected pairs of numbers, got {len(numbers)}")
    spans: list[Span] = []
    end = 0
    for gap, length in zip(numbers[::2], numbers[1::2], strict=True):
        start, end = end + gap, end + gap + length
        if not length or (spans and not gap):
            raise WireError(f"{field}: a range is empty, or begins where the one before ends")
        spans.append((start, end))
    check.at_most(end, MAX_POSITION, field)
    return Ranges(tuple(spans))


def _completed_are_assigned(assignment: Assignment) -> Assignment:
    check.at_most(assignment.completed_offset, assignment.opened, "deal.floor")
    return assignment


_POSITION = at_most(MAX_POSITION)
_SPEED = expect(lambda speed: not speed or SPEEDS[0] <= speed <= SPEEDS[1], f"0, or from {SPEEDS[0]} to {SPEEDS[1]}")
_RANGES = Rule(_ranges, lambda ranges: list(_spans(ranges)))
_RESERVATION = form(
    Reservation,
    number=_POSITION,
    held=_RANGES,
    kept=_RANGES,
    trained=_RANGES,
    load=_POSITION,
    speed=_SPEED,
    batch=AS_IS.after_read(lambda batch: max(1, batch)),
    asks=_POSITION,
    waiting=many(AS_IS, MAX_WAITING),
    counted=_POSITION,
)
_ASSIGNMENT = form(
    Assignment,
    term=_POSITION,
    assigner=Rule(
        lambda assigner, path: NODE.read(assigner, path) if assigner.name else Assignment().assigner, NODE.write
    ).at("dealer"),
    number=_POSITION,
    opened=_POSITION,
    completed_offset=AS_IS.at("floor"),
    lapses=many(form(Lapse), MAX_LAPSES),
    repeats=_RANGES,
).after_read(_completed_are_assigned)
_ROW = at_most(lanes.MAX_POSITION)
_LANE = form(
    lanes.LaneReport,
    count=expect(lambda count: count > 0, "above 0"),
    head=_ROW,
    speed=_SPEED,
    pace_s=expect(lambda seconds: 0 <= seconds <= lanes.MAX_PACE_S, f"from 0 to {lanes.MAX_PACE_S}"),
    gifts=many(form(lanes.Gift, start=_ROW, stop=_ROW, kept=_ROW), lanes.MAX_GIFTS),
)


@dataclass(frozen=True, slots=True, kw_only=True)
class SampleNews:
    """What one node tells another, in a call and in its answer."""

    protocol: Annotated[int, THIS_PROTOCOL]
    run_id: RunId
    source: NodeId
    size: Annotated[int, _POSITION]
    """Samples in the sender's data set."""
    gossip: Annotated[
        Gossip,
        form(
            Gossip, assignment=_ASSIGNMENT.at("deal"), reservations=many(_RESERVATION, MAX_RESERVATIONS).at("claims")
        ).inlined(),
    ]
    """The sender's own reservation comes first."""
    ask: Annotated[Ask | None, form(Ask, reservation=unsent())] = None
    """To the receiver."""
    answer: Annotated[Answer | None, form(Answer, ranges=_RANGES, reservation=unsent())] = None
    """To the receiver's ask."""
    order: int = 0
    """Digest of the order of the sender's sampler; 0: not known."""
    batches: int = 0
    """Digest of the sender's first batches, if its script chooses them itself; 0: not known."""
    data_sums: Annotated[DataSums, DATA_SUMS] = NO_SUMS
    """Describes a few samples of the sender's data set."""
    lane: Annotated[lanes.LaneReport | None, _LANE] = None
    """How far the sender has read its stream; None: it reads none."""
    batch_digests: Annotated[BatchDigests, many(AS_IS, COMPARED_STEPS)] = ()
    """Describes some batches of an unchanged script that chooses them itself; empty: not known."""


def _with_own_reservation(news: SampleNews) -> SampleNews:
    """Give the ask and the answer the sender's reservation, which the message has only once."""
    reservations = news.gossip.reservations
    if not reservations or reservations[0].node != news.source:
        raise WireError("claims: expected the reservation of the sender first")
    return replace(
        news,
        ask=news.ask and replace(news.ask, reservation=reservations[0]),
        answer=news.answer and replace(news.answer, reservation=reservations[0]),
    )


encode_sample_news, decode_sample_news = coder(
    samples_pb2.SampleNews, form(SampleNews).after_read(_with_own_reservation), MAX_NEWS_BYTES
)
