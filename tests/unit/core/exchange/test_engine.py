"""Which exchanges a node accepts, how it answers one, and how long it asks about one that broke."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Any

import pytest

from adpsgd_node.core.exchange.engine import (
    DEAD_LIMIT_S,
    DEAD_RETRY_S,
    ExchangeEngine,
    ExchangeHost,
    Terms,
    UnreconciledExchange,
    reason_to_decline,
)
from adpsgd_node.core.exchange.frame import (
    Abort,
    AbortReason,
    Accept,
    Chunk,
    Close,
    CodecName,
    Decline,
    DeclineReason,
    ExchangeEnd,
    Open,
    Outcome,
    Reconcile,
    ReconcileEnd,
    ReconcileOutcome,
    Role,
)
from adpsgd_node.core.exchange.initiator import StreamBroke, StreamEnded
from adpsgd_node.core.exchange.journal import ExchangeKey
from adpsgd_node.core.exchange.responder import Merged, Responder
from adpsgd_node.ids import PROTOCOL_VERSION, NodeId, RunId, SchemaHash

ADA, SELF, RUN = NodeId("ada", 1), NodeId("self", 7), RunId("run")
TERMS = Terms(
    self_id=SELF,
    run_id=RUN,
    schema=SchemaHash(b"s" * 32),
    chunk_bytes=4096,
    chunk_count=3,
    ready=True,
    poisoned=False,
    stopping=False,
    inbound=0,
    max_inbound=2,
)
OPEN = Open(
    protocol=PROTOCOL_VERSION,
    run_id=RUN,
    schema=SchemaHash(b"s" * 32),
    initiator=ADA,
    responder=SELF,
    exchange_id=1,
    codec=CodecName.FP32,
    chunk_bytes=4096,
    chunk_count=3,
    step=0,
)
REFUSED = b"refused"
"""The data of a chunk that is refused."""


class _Host(ExchangeHost[int]):
    """A node that notes what is reverted."""

    def __init__(self) -> None:
        self.reverted: list[int] = []

    def is_live(self, peer: NodeId) -> bool:
        return peer == ADA

    def revert(self, key: ExchangeKey, undo: int) -> None:
        self.reverted.append(undo)

    def reconciled(self, role: Role, peer: NodeId, end: ReconcileEnd) -> None:
        raise AssertionError(f"nothing of {peer} is given up here: {end}")


def _decline(open_: Open = OPEN, terms: Terms = TERMS, **states: Any) -> Decline | None:
    return reason_to_decline(open_, terms, **{"barred": False, "unreconciled": False, "journal_full": False} | states)


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"protocol": PROTOCOL_VERSION + 1}, DeclineReason.PROTOCOL),
        ({"run_id": RunId("other")}, DeclineReason.RUN),
        ({"responder": NodeId("self", 6)}, DeclineReason.IDENTITY),
        ({"initiator": NodeId("self", 1)}, DeclineReason.IDENTITY),
        ({"schema": SchemaHash(b"t" * 32)}, DeclineReason.SCHEMA),
        ({"chunk_count": 4}, DeclineReason.SCHEMA),
        ({"chunk_bytes": 8192}, DeclineReason.SCHEMA),
    ],
)
def test_handshake_that_does_not_fit_is_declined_by_name(change: dict[str, Any], reason: DeclineReason) -> None:
    assert _decline(replace(OPEN, **change)).reason is reason


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"schema": None}, DeclineReason.NOT_READY),
        ({"ready": False}, DeclineReason.NOT_READY),
        ({"poisoned": True}, DeclineReason.POISONED),
        ({"stopping": True}, DeclineReason.STOPPING),
        ({"inbound": 2}, DeclineReason.BUSY),
        ({"paused": True}, DeclineReason.BUSY),
    ],
)
def test_node_that_cannot_exchange_now_says_why(change: dict[str, Any], reason: DeclineReason) -> None:
    assert _decline(terms=replace(TERMS, **change)).reason is reason


@pytest.mark.parametrize(
    ("state", "reason"),
    [("barred", DeclineReason.SETTLED), ("unreconciled", DeclineReason.BUSY), ("journal_full", DeclineReason.BUSY)],
)
def test_exchange_that_ended_or_waits_for_reconciling_is_declined(state: str, reason: DeclineReason) -> None:
    assert _decline(**{state: True}).reason is reason


def test_handshake_is_judged_before_quarantine_and_the_decline_names_what_was_expected_and_what_came() -> None:
    decline = _decline(replace(OPEN, run_id=RunId("other")), quarantine="norm jump")
    assert decline.reason is DeclineReason.RUN
    assert "'run'" in decline.detail
    assert "'other'" in decline.detail


def test_initiator_in_quarantine_is_told_why_even_by_a_busy_node() -> None:
    assert _decline(terms=replace(TERMS, inbound=2), quarantine="why") == Decline(DeclineReason.QUARANTINED, "why")


@pytest.mark.parametrize(("busy", "later"), [(True, DeclineReason.SETTLED), (False, None)])
def test_open_that_was_declined_is_not_accepted_later_but_the_next_one_is(
    busy: bool, later: DeclineReason | None
) -> None:
    engine = ExchangeEngine[int](SELF, TERMS.run_id, _Host())

    def judged(open_: Open, terms: Terms) -> DeclineReason | None:
        decline = engine.decide(open_, terms)
        return None if decline is None else decline.reason

    first = judged(OPEN, replace(TERMS, inbound=2) if busy else replace(TERMS, run_id=RunId("other")))
    assert first is (DeclineReason.BUSY if busy else DeclineReason.RUN)
    assert judged(OPEN, TERMS) is later
    assert judged(replace(OPEN, exchange_id=2), TERMS) is None


class _Exchange:
    """An exchange that the node `SELF` answers; the answer to chunk i is "answer i", and i undoes it."""

    def __init__(self, chunk_count: int, max_window: int) -> None:
        self.host = _Host()
        self.engine: ExchangeEngine[int] = ExchangeEngine(SELF, RUN, self.host)
        open_ = replace(OPEN, chunk_count=chunk_count)
        self.responder: Responder[int, str] = Responder(self.engine, open_, max_window, self._merge)

    def _merge(self, index: int, chunk: Chunk) -> Merged[int, str] | AbortReason:
        return AbortReason.NON_FINITE_OWN if chunk.data == REFUSED else Merged(index, f"answer {index}")

    def take(self, *events: Chunk | Close | Accept | StreamBroke | StreamEnded) -> list[str | Abort | None]:
        return [self.responder.take(event) for event in events]

    @property
    def broken(self) -> str:
        """Why the exchange broke; empty if it did not."""
        end = self.responder.result
        return end.cause if end is not None and end.outcome is Outcome.BROKEN else ""

    def reconcile(self, applied_through: int) -> ReconcileOutcome:
        reconcile = Reconcile(run_id=RUN, initiator=ADA, responder=SELF, exchange_id=1, applied_through=applied_through)
        return self.engine.reconcile(reconcile).outcome


def test_chunk_acknowledges_then_merges_then_replies() -> None:
    exchange = _Exchange(chunk_count=3, max_window=2)
    assert exchange.take(Chunk(0, 0, b""), Chunk(1, 1, b"")) == ["answer 0", "answer 1"]
    exchange.reconcile(0)
    assert exchange.host.reverted == [1], "chunk 0 was acknowledged, so it can no longer be reverted"


@pytest.mark.parametrize(("applied", "outcome"), [(2, Outcome.COMPLETE), (1, Outcome.PARTIAL)])
def test_close_finishes_at_what_the_initiator_applied(applied: int, outcome: Outcome) -> None:
    exchange = _Exchange(chunk_count=2, max_window=4)
    exchange.take(Chunk(0, 0, b""), Chunk(1, 0, b""), Close(applied))
    assert exchange.responder.result == ExchangeEnd(outcome, 2)
    assert exchange.host.reverted == [1][applied - 1 :]
    assert len(exchange.engine.journal) == 0


def test_refused_chunk_aborts_and_ignores_what_was_sent_before_the_abort_arrived() -> None:
    exchange = _Exchange(chunk_count=4, max_window=4)
    assert exchange.take(Chunk(0, 0, REFUSED), Chunk(1, 0, b"")) == [Abort(AbortReason.NON_FINITE_OWN, 0), None]
    assert exchange.responder.result is None
    exchange.take(Close(0))
    assert exchange.responder.result == ExchangeEnd(Outcome.PARTIAL, 0)


@pytest.mark.parametrize(
    "events",
    [
        pytest.param([Chunk(1, 0, b"")], id="skips one"),
        pytest.param([Chunk(5, 0, b"")], id="beyond the model buffer"),
        pytest.param([Chunk(0, 1, b"")], id="acknowledges what was never sent"),
        pytest.param([Chunk(0, 0, b""), Chunk(1, 1, b""), Chunk(2, 0, b"")], id="acknowledgement goes back"),
        pytest.param([Close(1)], id="closes beyond what was merged"),
    ],
)
def test_frame_that_breaks_the_order_breaks_the_exchange(events: list[Chunk | Close]) -> None:
    exchange = _Exchange(chunk_count=4, max_window=4)
    assert exchange.take(*events)[-1] is None
    assert exchange.broken


def test_initiator_that_acknowledges_nothing_is_cut_off_at_the_window() -> None:
    exchange = _Exchange(chunk_count=10, max_window=2)
    exchange.take(Chunk(0, 0, b""), Chunk(1, 0, b""), Chunk(2, 0, b""))
    assert "more than 2" in exchange.broken


@pytest.mark.parametrize("event", [StreamBroke("reset"), StreamEnded(), Accept(0)])
def test_anything_but_close_leaves_the_journal_to_be_reconciled(event: StreamBroke | StreamEnded | Accept) -> None:
    exchange = _Exchange(chunk_count=4, max_window=4)
    exchange.take(Chunk(0, 0, b""), event)
    assert exchange.broken
    assert exchange.host.reverted == []
    assert exchange.engine.journal.is_open(exchange.responder.key)
    assert exchange.reconcile(0) is ReconcileOutcome.SETTLED
    assert exchange.host.reverted == [0]


def _unreconciled(now: float = 0.0) -> UnreconciledExchange:
    reconcile = Reconcile(run_id=RUN, initiator=SELF, responder=ADA, exchange_id=7, applied_through=3)
    return UnreconciledExchange(reconcile, now)


def test_a_live_responder_is_asked_again_after_pauses_that_double_up_to_the_longest() -> None:
    unreconciled = _unreconciled()
    assert unreconciled.due == 0.0
    for pause_s in (0.1, 0.2, 0.4, 0.8, 1.6, 3.2, 5.0, 5.0):
        assert (unreconciled.ask(0.0), unreconciled.due) == (3.0, math.inf)
        unreconciled.unanswered(1.0, timed_out=False)
        assert unreconciled.due == 1.0 + pause_s


def test_each_answer_that_does_not_come_in_time_doubles_the_time_up_to_the_largest() -> None:
    unreconciled = _unreconciled()
    for allowed_s, pause_s in ((3.0, 0.1), (6.0, 0.2), (12.0, 0.4), (12.0, 0.8)):
        assert unreconciled.ask(0.0) == allowed_s
        unreconciled.unanswered(0.0, timed_out=True)
        assert unreconciled.due == pause_s
    unreconciled.responder_dead(1.0)
    assert unreconciled.ask(1.0) == 3.0


def test_a_dead_responder_may_only_be_frozen_and_is_given_up_after_an_hour() -> None:
    assert DEAD_LIMIT_S == 3600.0, "as long as membership remembers it"
    unreconciled = _unreconciled(now=10.0)
    assert not unreconciled.responder_dead(10.0 + DEAD_LIMIT_S)
    assert unreconciled.due == 10.0 + DEAD_LIMIT_S + DEAD_RETRY_S
    assert unreconciled.responder_dead(10.1 + DEAD_LIMIT_S)
    assert unreconciled.ask(20.0 + DEAD_LIMIT_S) == 3.0
    assert not unreconciled.responder_dead(20.0 + 2 * DEAD_LIMIT_S)
    assert unreconciled.responder_dead(20.1 + 2 * DEAD_LIMIT_S)
