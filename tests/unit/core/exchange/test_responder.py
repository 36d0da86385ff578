from __future__ import annotations

import pytest

from adpsgd_node.core.exchange.engine import ExchangeEngine, ExchangeHost
from adpsgd_node.core.exchange.frame import (
    Abort,
    AbortReason,
    Accept,
    Chunk,
    Close,
    CodecName,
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

ADA, BOB = NodeId("ada", 1), NodeId("bob", 1)
RUN = RunId("run")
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


class _Exchange:
    """An exchange that the node `BOB` answers; the answer to chunk i is "answer i", and i undoes it."""

    def __init__(self, chunk_count: int, max_window: int) -> None:
        self.host = _Host()
        self.engine: ExchangeEngine[int] = ExchangeEngine(BOB, RUN, self.host)
        open_ = Open(
            protocol=PROTOCOL_VERSION,
            run_id=RUN,
            schema=SchemaHash(bytes(32)),
            initiator=ADA,
            responder=BOB,
            exchange_id=1,
            codec=CodecName.FP32,
            chunk_bytes=64,
            chunk_count=chunk_count,
            step=0,
        )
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
        reconcile = Reconcile(run_id=RUN, initiator=ADA, responder=BOB, exchange_id=1, applied_through=applied_through)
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
    "chunk",
    [Chunk(1, 0, b""), Chunk(5, 0, b""), Chunk(0, 1, b"")],
    ids=["skips one", "beyond the model buffer", "acknowledges what was never sent"],
)
def test_chunk_that_breaks_the_order_breaks_the_exchange(chunk: Chunk) -> None:
    exchange = _Exchange(chunk_count=4, max_window=4)
    assert exchange.take(chunk) == [None]
    assert exchange.broken


def test_initiator_that_acknowledges_nothing_is_cut_off_at_the_window() -> None:
    exchange = _Exchange(chunk_count=10, max_window=2)
    exchange.take(Chunk(0, 0, b""), Chunk(1, 0, b""), Chunk(2, 0, b""))
    assert "more than 2" in exchange.broken


def test_acknowledgement_that_goes_back_breaks_the_exchange() -> None:
    exchange = _Exchange(chunk_count=10, max_window=4)
    exchange.take(Chunk(0, 0, b""), Chunk(1, 1, b""), Chunk(2, 0, b""))
    assert exchange.broken


def test_close_beyond_what_was_merged_breaks_the_exchange() -> None:
    exchange = _Exchange(chunk_count=4, max_window=4)
    exchange.take(Close(1))
    assert exchange.broken


@pytest.mark.parametrize("event", [StreamBroke("reset"), StreamEnded(), Accept(0)])
def test_anything_but_close_leaves_the_journal_to_be_reconciled(event: StreamBroke | StreamEnded | Accept) -> None:
    exchange = _Exchange(chunk_count=4, max_window=4)
    exchange.take(Chunk(0, 0, b""), event)
    assert exchange.broken
    assert exchange.host.reverted == []
    assert exchange.engine.journal.is_open(exchange.responder.key)
    assert exchange.reconcile(0) is ReconcileOutcome.SETTLED
    assert exchange.host.reverted == [0]
