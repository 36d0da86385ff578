from __future__ import annotations

import pytest

from adpsgd_node.core.algorithms.baselines.a_psgd import MAX_WORKERS, AppliedPushes, shards
from adpsgd_node.ids import NodeId

A, B = NodeId("a", 1), NodeId("b", 1)


@pytest.mark.parametrize(("chunks", "servers"), [(1, 1), (1, 3), (7, 2), (64, 5), (3, 64)])
def test_every_chunk_has_one_server_and_none_has_much_more_than_another(chunks: int, servers: int) -> None:
    shared = shards(chunks, [f"s{number}" for number in range(servers)])
    assert [index for shard in shared.values() for index in shard] == list(range(chunks))
    assert max(map(len, shared.values())) - min(map(len, shared.values())) <= 1


def test_a_push_that_comes_again_is_not_due_but_another_life_of_a_worker_begins_anew() -> None:
    ledger = AppliedPushes()
    assert ledger.claim(A, 1, 0)
    assert not ledger.claim(A, 1, 0)
    assert all(ledger.claim(*push) for push in ((A, 1, 1), (B, 1, 0), (A, 2, 0), (NodeId("a", 2), 1, 0)))
    assert not ledger.claim(A, 1, 0), "an older one that was under way"


def test_a_push_counts_once_and_its_staleness_is_what_others_pushed_since_the_worker_had_pulled() -> None:
    ledger = AppliedPushes()
    assert ledger.complete(A, 1, 0) is None, "a push of nothing"
    for worker, number, seen, staleness in ((A, 1, 0, 0), (A, 1, 0, None), (B, 1, 0, 1), (A, 2, 1, 1), (A, 3, 3, 0)):
        ledger.claim(worker, number, 0)
        assert ledger.complete(worker, number, seen) == staleness
    assert ledger.version == 4


def test_only_so_many_workers_are_remembered() -> None:
    ledger = AppliedPushes()
    assert ledger.claim(A, 5, 0)
    for number in range(MAX_WORKERS):
        ledger.claim(NodeId(f"w{number}", 1), 1, 0)
    assert ledger.claim(A, 5, 0), "it was forgotten: the one that pushed longest ago"
    assert not ledger.claim(NodeId(f"w{MAX_WORKERS - 1}", 1), 1, 0)
