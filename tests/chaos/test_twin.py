"""Inject faults into simulated nodes: mass is conserved, exchanges settle, nodes agree, and training finishes."""

from __future__ import annotations

import asyncio

import pytest

from adpsgd_node.core.exchange.frame import ExchangeEnd
from adpsgd_node.daemon.exchange.sides import Initiation
from chaos.fault import LEAST_ROLLING_S, draw_schedule
from chaos.twin_run import TWIN_KINDS, TwinResult, run_twins

NODES = 5

pytestmark = [
    pytest.mark.extended,
    pytest.mark.timeout(600),  # the longest takes half a minute of processor time, and the machine may be busy
]


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "seconds"), [pytest.param(1, 40.0, marks=pytest.mark.campaign), (2, LEAST_ROLLING_S)])
def test_nodes_in_memory_survive_random_faults(seed: int, seconds: float) -> None:
    schedule = draw_schedule(seed, NODES, seconds, TWIN_KINDS)
    result = run_twins(schedule, NODES, seed, seconds)
    assert_all_is_well(result)
    assert sum(result.faults.values()) == len(schedule)
    assert result.settled["settled"] > 3, "no exchange broke in its middle: nothing was put to the test"
    if seconds >= LEAST_ROLLING_S:
        assert set(result.faults) == {kind.value for kind in TWIN_KINDS}


def test_a_node_in_memory_whose_exchange_never_ends_is_found_out(monkeypatch: pytest.MonkeyPatch) -> None:
    """The counterpart: one exchange never ends, which only its age can show."""
    receive, hung = Initiation._receive_all, []

    async def hang(self: Initiation) -> ExchangeEnd:
        if not hung:
            hung.append(self)
            await asyncio.Event().wait()
        return await receive(self)

    monkeypatch.setattr(Initiation, "_receive_all", hang)
    result = run_twins((), 3, 1, 1.0)
    assert hung
    assert [problem for problem in result.problems if problem.startswith("hung: exchange with ")], result.problems


def assert_all_is_well(result: TwinResult) -> None:
    assert result.problems == []
    assert result.mass_drift < 1e-6, "rounding alone stays below a tenth of that"
    assert result.apart < 5e-3
    assert result.error < 0.1
    assert result.outcomes["initiator complete"] > 100
