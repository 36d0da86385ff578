"""Models that stay apart although they are averaged, and a loss that stays high, are problems with a cause."""

from __future__ import annotations

from collections import Counter
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from adpsgd_node.core.membership.member import Phase
from adpsgd_node.core.run.logged_values import Logged
from adpsgd_node.daemon.config.settings import NodeConfig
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


@pytest.mark.parametrize(("logs_every", "steps", "high"), [(1, 20, True), (5, 100, True), (500, 400, False)])
def test_a_high_loss_counts_once_however_long_it_is_the_last_that_was_logged(logs_every, steps, high) -> None:
    """With Transformers' default, the first node shows the mean of its first 500 steps throughout the next 500."""
    header = SimpleNamespace(step=0, loss=0.9, loss_jump=0, stream_parts=0)
    header.logged = SimpleNamespace(entries=lambda: [Logged("loss", 0.9, header.step // logs_every * logs_every)])
    node = SimpleNamespace(
        phase=Phase.TRAINING,
        config=NodeConfig(name="a"),
        statistics=SimpleNamespace(consensus_distance=0.0, exchanges=Counter()),
        run=SimpleNamespace(dataset_size=0),
        training=SimpleNamespace(settings="", model_buffer=SimpleNamespace(header=header), has_model=True),
        session=SimpleNamespace(code=Mock(own=lambda: ("", None), known={})),
    )
    peer = Mock(phase=Phase.TRAINING)
    contact = SimpleNamespace(report=SimpleNamespace(trains="", problem_kind="", loss=0.1, rates=()))
    swim = SimpleNamespace(contacts=SimpleNamespace(of=lambda _: contact))
    comparison = PeerComparison(node)
    comparison.read_reports(1000.0, SimpleNamespace(swim=swim, peers=lambda: [peer]))
    for header.step in range(1, steps + 1):
        comparison.update(1000.0 + header.step, SimpleNamespace(left_out=False, end_probation=lambda: None))
    assert (Problem.LOSS in comparison.problems) == high
