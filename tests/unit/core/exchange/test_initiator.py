"""The initiator's side of one exchange, and which chunks it carries."""

from __future__ import annotations

from collections import Counter

import pytest

from adpsgd_node.core.exchange.frame import (
    Abort,
    AbortReason,
    Accept,
    Chunk,
    CodecName,
    Decline,
    DeclineReason,
    ExchangeEnd,
    Frame,
    Open,
    Outcome,
)
from adpsgd_node.core.exchange.initiator import (
    Initiator,
    InitiatorState,
    SendChunk,
    SendClose,
    StreamBroke,
    StreamEnded,
    chunks_of_exchange,
)
from adpsgd_node.ids import PROTOCOL_VERSION, NodeId, RunId, SchemaHash

REFUSED = 9
"""The value with which a chunk is refused."""


def _initiator(chunk_count: int, window: int) -> Initiator[int]:
    """Return an initiator that has sent all chunks it may send, and that refuses chunks with the value `REFUSED`."""
    open_ = Open(
        protocol=PROTOCOL_VERSION,
        run_id=RunId("run"),
        schema=SchemaHash(bytes(32)),
        initiator=NodeId("ada", 1),
        responder=NodeId("bob", 1),
        exchange_id=1,
        codec=CodecName.FP32,
        chunk_bytes=64,
        chunk_count=chunk_count,
        step=0,
    )
    initiator = Initiator[int](open_, window, lambda _index, chunk, _sent: chunk.data != bytes([REFUSED]))
    for index in range(chunk_count):
        initiator.remember_sent(index, 0)
    return initiator


def _chunk(index: int, value: int = 0) -> Chunk:
    return Chunk(index, 0, bytes([value]))


@pytest.mark.parametrize("with_open", [False, True])
def test_the_window_opens_with_open_or_accept_and_each_applied_chunk_moves_it(with_open: bool) -> None:
    initiator = _initiator(chunk_count=4, window=2)
    assert (initiator.begin() if with_open else initiator.take(Accept(0))) == (SendChunk(0, 0), SendChunk(1, 0))
    if with_open:
        assert initiator.take(Accept(0)) == ()
    assert initiator.take(_chunk(0)) == (SendChunk(2, 1),)


def test_last_applied_chunk_closes_and_a_clean_end_is_complete() -> None:
    initiator = _initiator(chunk_count=1, window=6)
    initiator.take(Accept(0))
    assert initiator.take(_chunk(0)) == (SendClose(1),)
    assert initiator.state is InitiatorState.CLOSING
    assert initiator.take(StreamEnded()) == ()
    assert initiator.result == ExchangeEnd(Outcome.COMPLETE, 1)


@pytest.mark.parametrize(
    ("reason", "outcome"),
    [
        (DeclineReason.BUSY, Outcome.DECLINED),
        (DeclineReason.SETTLED, Outcome.DECLINED),
        (DeclineReason.SCHEMA, Outcome.REFUSED),
        (DeclineReason.POISONED, Outcome.REFUSED),
    ],
)
def test_decline_ends_it_and_says_whether_to_try_again_soon(reason: DeclineReason, outcome: Outcome) -> None:
    initiator, decline = _initiator(3, 2), Decline(reason, "why")
    initiator.begin()
    assert initiator.take(decline) == ()
    assert initiator.result == ExchangeEnd(outcome, 0, decline)


def test_refused_chunk_closes_with_what_was_applied_and_later_answers_are_ignored() -> None:
    initiator = _initiator(chunk_count=4, window=3)
    initiator.take(Accept(0))
    initiator.take(_chunk(0))
    assert initiator.take(_chunk(1, REFUSED)) == (SendClose(1),)
    assert initiator.take(_chunk(2)) == ()
    assert initiator.take(_chunk(1)) == ()
    assert initiator.result is None
    initiator.take(StreamEnded())
    assert initiator.result == ExchangeEnd(Outcome.PARTIAL, 1)


def test_abort_closes_with_what_was_applied() -> None:
    initiator = _initiator(chunk_count=4, window=3)
    initiator.take(Accept(0))
    assert initiator.take(Abort(AbortReason.NON_FINITE_THEIRS, 0)) == (SendClose(0),)


@pytest.mark.parametrize(
    "events", [*([Accept(0), _chunk(index)] for index in (1, 2, 7)), [Accept(0), StreamEnded()], [_chunk(0)]]
)
def test_frame_out_of_order_or_an_early_end_breaks_the_exchange(events: list[Frame | StreamEnded]) -> None:
    initiator = _initiator(chunk_count=4, window=2)
    initiator.begin()
    assert [initiator.take(event) for event in events][-1] == ()
    assert (initiator.result.outcome, initiator.result.applied) == (Outcome.BROKEN, 0)


@pytest.mark.parametrize(
    ("chunk_count", "events", "applied"),
    [(1, [], 0), (4, [Accept(0), _chunk(0)], 1), (1, [Accept(0), _chunk(0)], 1)],
    ids=["opening", "streaming", "closing"],
)
def test_break_after_a_chunk_was_sent_needs_settling_at_exactly_what_was_applied(
    chunk_count: int, events: list[Frame], applied: int
) -> None:
    initiator = _initiator(chunk_count, window=2)
    initiator.begin()
    for event in (*events, StreamBroke("reset")):
        initiator.take(event)
    assert initiator.take(_chunk(1)) == ()
    assert (initiator.result, initiator.applied) == (ExchangeEnd(Outcome.BROKEN, applied, cause="reset"), applied)


def test_break_before_accept_is_unreachable_because_no_chunk_was_sent() -> None:
    initiator = _initiator(2, 1)
    initiator.take(StreamBroke("no route"))
    assert initiator.result == ExchangeEnd(Outcome.UNREACHABLE, 0, cause="no route")


@pytest.mark.parametrize(("fraction", "chunks", "count"), [(0.25, 100, 25), (0.3, 7, 2), (0.01, 5, 1), (1.0, 9, 9)])
def test_every_chunk_comes_about_as_often(fraction: float, chunks: int, count: int) -> None:
    seen: Counter[int] = Counter()
    for exchange_id in range(1, 1001):
        part = chunks_of_exchange(fraction, chunks, exchange_id)
        assert len(part) == count
        assert part.start >= 0
        assert part.stop <= chunks
        seen.update(part)
    expected = 1000 * count / chunks
    assert len(seen) == chunks
    assert min(seen.values()) > 0.8 * expected
    assert max(seen.values()) < 2.2 * expected, "where the last part overlaps the one before"


def test_a_node_goes_round_the_whole_model_quickly() -> None:
    for begin in range(1, 200):
        seen = {index for number in range(begin, begin + 8) for index in chunks_of_exchange(0.25, 40, number)}
        assert len(seen) == 40
