"""A peer's other learning rate gives one warning, and is a problem for as long as it lasts."""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import Mock

from adpsgd_node.core.membership.contact import SelfReport
from adpsgd_node.core.rate_history import RateHistory
from adpsgd_node.daemon.status.rate_comparison import RateComparison


def test_the_problem_ends_only_when_the_rates_are_equal_or_the_peer_is_gone() -> None:
    own, theirs, warnings = RateHistory(), RateHistory(), list[str]()
    comparison = RateComparison(SimpleNamespace(rates=own, batch=8), Mock(warning=warnings.append))

    def train(first: int, rate: float, batch: int = 8) -> str:
        for second in range(first, first + 50):
            own.note(second, 0.01, second)
            theirs.note(second, rate, second)
            comparison.read({"b": SelfReport(rates=theirs.reported, batch=batch), "released": SelfReport()})
        return comparison.problem

    assert not train(0, 0.02, batch=16)
    assert not train(50, 0.01, batch=16)
    assert ": 0.0003 on b (here 0.01). " in train(100, 0.0003)
    comparison.read({"b": SelfReport()})
    assert warnings == [comparison.problem]
    assert not train(150, 0.01)
    assert train(200, 0.04)
    comparison.read({})
    assert not comparison.problem
    assert len(warnings) == 1
