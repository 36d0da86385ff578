from __future__ import annotations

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


def test_accept_opens_the_window_and_each_applied_chunk_moves_it() -> None:
    initiator = _initiator(chunk_count=4, window=2)
    assert initiator.take(Accept(0)) == (SendChunk(0, 0), SendChunk(1, 0))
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


@pytest.mark.parametrize("index", [1, 2, 7])
def test_chunk_out_of_order_breaks_the_exchange(index: int) -> None:
    initiator = _initiator(chunk_count=4, window=2)
    initiator.take(Accept(0))
    assert initiator.take(_chunk(index)) == ()
    assert initiator.result is not None
    assert (initiator.result.outcome, initiator.result.applied) == (Outcome.BROKEN, 0)


def test_break_while_streaming_reports_exactly_what_was_applied() -> None:
    initiator = _initiator(chunk_count=4, window=2)
    initiator.take(Accept(0))
    initiator.take(_chunk(0))
    initiator.take(StreamBroke("reset"))
    assert initiator.result == ExchangeEnd(Outcome.BROKEN, 1, cause="reset")
    assert initiator.take(_chunk(1)) == ()
    assert initiator.applied == 1


def test_break_after_close_was_sent_still_needs_settling() -> None:
    initiator = _initiator(chunk_count=1, window=1)
    initiator.take(Accept(0))
    initiator.take(_chunk(0))
    initiator.take(StreamBroke("reset"))
    assert initiator.result == ExchangeEnd(Outcome.BROKEN, 1, cause="reset")


def test_break_before_accept_is_unreachable_because_no_chunk_was_sent() -> None:
    initiator = _initiator(2, 1)
    initiator.take(StreamBroke("no route"))
    assert initiator.result == ExchangeEnd(Outcome.UNREACHABLE, 0, cause="no route")


def test_responder_that_ends_early_breaks_the_exchange() -> None:
    initiator = _initiator(chunk_count=2, window=1)
    initiator.take(Accept(0))
    initiator.take(StreamEnded())
    assert initiator.result is not None
    assert initiator.result.outcome is Outcome.BROKEN


def test_chunks_sent_with_open_are_answered_after_accept() -> None:
    initiator = _initiator(chunk_count=3, window=2)
    assert initiator.begin() == (SendChunk(0, 0), SendChunk(1, 0))
    assert initiator.take(Accept(0)) == ()
    assert initiator.take(_chunk(0)) == (SendChunk(2, 1),)


def test_break_after_a_chunk_was_sent_with_open_needs_settling() -> None:
    initiator = _initiator(chunk_count=1, window=1)
    initiator.begin()
    initiator.take(StreamBroke("reset"))
    assert initiator.result == ExchangeEnd(Outcome.BROKEN, 0, cause="reset")


def test_decline_ends_it_though_a_chunk_was_sent() -> None:
    initiator, decline = _initiator(chunk_count=1, window=1), Decline(DeclineReason.BUSY)
    initiator.begin()
    initiator.take(decline)
    assert initiator.result == ExchangeEnd(Outcome.DECLINED, 0, decline)


def test_answer_before_accept_breaks_the_exchange() -> None:
    initiator = _initiator(chunk_count=1, window=1)
    initiator.begin()
    initiator.take(_chunk(0))
    assert initiator.result is not None
    assert initiator.result.outcome is Outcome.BROKEN
