"""Check that the ledger finds deltas that are not exact opposites."""

from __future__ import annotations

import numpy as np
import pytest

from adpsgd_node.ids import NodeId
from chaos.ledger import Ledger, pair_drift, total_drift

A, B, GONE = NodeId("a", 1), NodeId("b", 1), NodeId("c", 1)
DELTA = np.array([1.0, -2.0, 0.5], np.float32)


def ledgers() -> dict[NodeId, Ledger]:
    both = {A: Ledger(), B: Ledger()}
    for ledger in both.values():
        ledger.begin(4)
    return both


def test_a_delta_that_only_one_side_applied_is_found() -> None:
    both = ledgers()
    both[A].add(B, 1, DELTA)
    drift, where = pair_drift(both, 2.0)
    assert drift == pytest.approx(float(np.linalg.norm(DELTA)) / 2)
    assert where == "a#1 and b#1"
    assert total_drift(both, 1.0) > 0
