"""Models that stay apart although they are averaged are a problem with a cause."""

from __future__ import annotations

from collections import Counter
from types import SimpleNamespace

import pytest

from adpsgd_node.core.membership.member import Phase
from adpsgd_node.daemon.status.peer_comparison import PeerComparison
from adpsgd_node.telemetry.node_state import Problem


@pytest.mark.parametrize(
    ("distances", "exchanges", "apart"),
    [
        ([0.85] * 40, 1, True),
        ([0.85] * 20, 1, False),
        ([0.85] * 20 + [0.1] + [0.85] * 20, 1, False),
        ([0.85] * 40, 0, False),
    ],
    ids=["for long", "briefly", "close in between", "without exchanges"],
)
def test_models_are_apart_if_many_exchanges_in_a_row_find_them_so(distances, exchanges: int, apart: bool) -> None:
    statistics = SimpleNamespace(consensus_distance=0.0, exchanges=Counter())
    node = SimpleNamespace(
        phase=Phase.TRAINING,
        statistics=statistics,
        run=SimpleNamespace(dataset_size=0),
        training=SimpleNamespace(settings="", model_buffer=None),
    )
    renewal = SimpleNamespace(left_out=False, end_probation=lambda: None)
    comparison = PeerComparison(node)
    for second, statistics.consensus_distance in enumerate([0.0, *distances]):
        statistics.exchanges["complete"] += exchanges
        comparison.update(1000.0 + second, renewal)
    assert (Problem.APART in comparison.problems) == apart
    assert (
        not apart or "85% apart although they are averaged; probably the learning" in comparison.problems[Problem.APART]
    )
