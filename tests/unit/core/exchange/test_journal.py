from __future__ import annotations

import pytest

from adpsgd_node.core.exchange.frame import ReconcileOutcome
from adpsgd_node.core.exchange.journal import (
    MAX_BARRED_INITIATORS,
    MAX_GIVEN_UP,
    MAX_OPEN_ENTRIES,
    ExchangeKey,
    Journal,
)
from adpsgd_node.ids import NodeId

ADA = NodeId("ada", 1)
KEY = ExchangeKey(ADA, 3)


def _with_three_chunks() -> Journal[str]:
    journal: Journal[str] = Journal()
    journal.open(KEY)
    for index in range(3):
        journal.record(KEY, index, f"undo {index}")
    return journal


def test_reconcile_gives_back_once_what_the_initiator_did_not_apply_newest_first() -> None:
    journal = _with_three_chunks()
    assert journal.reconcile(KEY, 1) == (ReconcileOutcome.SETTLED, [(2, "undo 2"), (1, "undo 1")])
    assert journal.reconcile(KEY, 0) == (ReconcileOutcome.SETTLED, [])


def test_reconcile_of_an_exchange_never_seen_is_unknown_and_bars_it() -> None:
    journal: Journal[str] = Journal()
    assert journal.reconcile(ExchangeKey(ADA, 9), 0) == (ReconcileOutcome.UNKNOWN, [])
    assert journal.barred(ExchangeKey(ADA, 9))
    assert journal.barred(ExchangeKey(ADA, 8))
    assert not journal.barred(ExchangeKey(ADA, 10))
    assert not journal.barred(ExchangeKey(NodeId("ada", 2), 1)), "a later boot counts from one again"


def test_acknowledged_chunks_are_not_reverted_but_counted_until_the_exchange_ends() -> None:
    journal = _with_three_chunks()
    journal.acknowledge(KEY, 2)
    assert (journal.recorded(KEY), journal.keys_of(ADA)) == (3, [KEY])
    assert journal.reconcile(KEY, 0) == (ReconcileOutcome.SETTLED, [(2, "undo 2")])
    assert (journal.recorded(KEY), journal.keys_of(ADA)) == (0, [])


def test_initiator_has_moved_on_when_it_opens_a_later_exchange_and_none_of_its_own_runs() -> None:
    journal, later = _with_three_chunks(), ExchangeKey(ADA, 4)
    assert journal.initiator_gave_up(later, running=set())
    assert not journal.initiator_gave_up(later, running={KEY})
    assert not journal.initiator_gave_up(KEY, running=set())
    assert not journal.initiator_gave_up(ExchangeKey(NodeId("bob", 1), 4), running=set())


@pytest.mark.parametrize("told", [ReconcileOutcome.EVICTED, ReconcileOutcome.REBOOTED])
def test_given_up_exchange_stays_barred_and_its_initiator_is_told_why_each_time(told: ReconcileOutcome) -> None:
    journal = _with_three_chunks()
    assert (journal.forget(ADA, told), len(journal), journal.barred(KEY)) == (1, 0, True)
    assert journal.reconcile(KEY, 1) == journal.reconcile(KEY, 1) == (told, [])


def test_table_of_barred_ids_is_bounded_and_forgets_the_longest_silent() -> None:
    journal: Journal[str] = Journal()
    for boot in range(MAX_BARRED_INITIATORS + 1):
        journal.end(ExchangeKey(NodeId("ada", boot), 1), 0)
    assert not journal.barred(ExchangeKey(NodeId("ada", 0), 1))
    assert journal.barred(ExchangeKey(NodeId("ada", 1), 1))


def test_journal_is_full_at_its_limit() -> None:
    journal: Journal[str] = Journal()
    for number in range(MAX_OPEN_ENTRIES):
        assert not journal.full
        journal.open(ExchangeKey(NodeId(f"n{number}", 1), 1))
    assert journal.full


def test_memory_of_given_up_exchanges_is_bounded() -> None:
    journal: Journal[str] = Journal()
    keys = [ExchangeKey(NodeId(f"n{number}", 1), 1) for number in range(MAX_GIVEN_UP + 1)]
    for key in keys:
        journal.open(key)
        journal.forget(key.initiator)
    assert journal.reconcile(keys[0], 0)[0] is ReconcileOutcome.SETTLED, "it is barred still, for no known reason"
    assert journal.reconcile(keys[1], 0)[0] is ReconcileOutcome.EVICTED
