"""Inject random faults into real nodes while they train, and check that every invariant holds."""

from __future__ import annotations

import json
import warnings
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from chaos.fault import CUTTING, FaultKind, draw_schedule, final_reset, possible_kinds
from chaos.hosts import namespaces_missing
from chaos.plan import ChaosPlan
from chaos.suite import run_suite

SEED = 104
"""A seed whose minute has every kind of fault but a rolling restart, whatever the hosts allow, and a node that starts
with its clock set back."""

pytestmark = [pytest.mark.many_nodes, pytest.mark.timeout(900)]


@pytest.mark.slow
async def test_five_real_nodes_survive_a_minute_of_random_faults(tmp_path: Path) -> None:
    plan = ChaosPlan(nodes=5, minutes=1.0, seed=SEED, output=tmp_path / "run")
    result = await run_suite(plan)
    print(json.dumps(result))
    assert result["reasons"] == []
    assert result["mass_drift_relative"] <= 1e-5
    assert result["views"] == 1
    assert result["hung_tasks"] == 0
    assert result["unsettled_with_live_peers"] == 0
    assert result["test_accuracy"] >= 0.97
    assert result["lives_with_clock_behind"] >= 1
    assert result["keys_replaced"] >= 1
    assert_nothing_is_left_out(plan, result)


def assert_nothing_is_left_out(plan: ChaosPlan, result: dict[str, Any]) -> None:
    """Check that every planned fault was carried out, and that only kinds impossible on this machine are missing."""
    left_out = {FaultKind(name) for name in result["left_out"]}
    if namespaces_missing():
        assert left_out == {*CUTTING, FaultKind.LOSS}
    else:
        assert left_out <= {FaultKind.LOSS}, "only a kernel without iptables' match `statistic` cannot lose packets"
    if left_out:
        warnings.warn(f"not tested on this machine: {', '.join(sorted(result['left_out']))}", stacklevel=2)
    kinds = possible_kinds(can_cut=FaultKind.PARTITION not in left_out, can_lose=FaultKind.LOSS not in left_out)
    schedule = draw_schedule(plan.seed, plan.nodes, plan.fault_s, kinds)
    planned = Counter(fault.kind.value for fault in (*schedule, final_reset(plan.nodes)))
    assert result["fault_counts"] == planned
    absent = set(kinds) - {fault.kind for fault in schedule}
    assert absent == {FaultKind.ROLLING_RESTART}, "a minute is too short for that one alone; choose another SEED"


@pytest.mark.campaign
async def test_sleep_a_stop_of_all_and_a_bad_rate_set_no_real_run_back(tmp_path: Path) -> None:
    result = await run_suite(ChaosPlan(nodes=4, set_backs=True, output=tmp_path / "run"))
    assert result["reasons"] == []
    assert result["loss_rise"].keys() == {"sleep", "stop_all", "bad_rate"}
