"""Clusters that train under random faults; afterwards nothing is lost, stuck or wrong. A failure prints its seed."""

from __future__ import annotations

import json
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from adpsgd_node.core import age, outlier
from adpsgd_node.core.assignment import Founded
from adpsgd_node.errors import ConfigError
from adpsgd_node.sim import (
    EXCHANGE_FAULTS,
    Campaign,
    ExchangeNode,
    FaultRun,
    FaultScenario,
    Network,
    run_with_transcript,
)
from support.broken_rule import BROKEN_RULES, BreakRule
from support.faulty_node import FAULTY
from support.seeds import slices

pytestmark = pytest.mark.extended

SMALL = FaultScenario(nodes=8, seconds=15.0)
"""What the quick tests simulate."""

AT_ONCE = 25
"""Seeds that one slow test simulates."""
LONGER = 40.0
MUTANT_SEEDS = 12
"""A broken rule must show in one of so many seeds, with so many seconds of faults."""
FIRST_SEED = {"begins_before_it_has_reconciled": 12}
"""The first seed to try for a rule, if it is not 0. About one seed in four detects this rule, but none below 14."""
SELDOM_SHOW = (
    "averages_with_another_snapshot",
    "begins_before_it_has_reconciled",
    "forgets_who_seems_dead",
    "goes_on_after_its_reconcile",
)
"""Rules of which most seeds show nothing."""


def complaint(run: FaultRun, scenario: FaultScenario) -> str:
    """Say what is wrong, and how to see it again."""
    options = f"--nodes {scenario.nodes} --seconds {scenario.seconds:g} --seed {run.seed}"
    options += " --set-backs" * scenario.set_backs
    replay = f"replay: adpsgd-node simulate faults {options} --trace FILE"
    return "\n".join([f"seed {run.seed}", *run.wrong, *run.faults, replay])


@pytest.mark.parametrize("further", [False, True])
@pytest.mark.parametrize("first_seed", slices(40, at_once=10, always=10))
def test_every_invariant_holds_after_random_faults(first_seed: int, further: bool) -> None:
    for run in Campaign(scenario=replace(SMALL, further=further), first_seed=first_seed, seeds=10).runs():
        assert not run.wrong, complaint(run, SMALL)
        assert (run.mass_drift, run.stuck) == (0, 0)
        assert run.exchanges > 0


@pytest.mark.slow
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("first_seed", slices(1000, AT_ONCE, always=0))
def test_every_invariant_holds_after_random_faults_of_sixteen_nodes(first_seed: int, tmp_path: Path) -> None:
    command = [sys.executable, "-m", "adpsgd_cli", "simulate", "faults", "--nodes=16", f"--seeds={AT_ONCE}", "--json"]

    run = subprocess.run(
        [*command, f"--first-seed={first_seed}", f"--trace={tmp_path}"], capture_output=True, text=True, check=False
    )

    assert run.returncode == 0, run.stdout + run.stderr  # each failing seed is named
    report = json.loads(run.stdout.splitlines()[-1])
    assert (report["seeds"], report["failed"], report["mass_drift"], report["stuck"]) == (AT_ONCE, 0, 0, 0)


SET_BACKS = FaultScenario(nodes=6, seconds=10.0, further=True, set_backs=True)


@pytest.mark.parametrize("seed", slices(20, at_once=1, always=1))
def test_sleep_a_stop_of_all_and_a_bad_rate_set_no_run_back(seed: int) -> None:
    run = replace(SET_BACKS, seed=seed).run()

    assert not run.wrong, complaint(run, SET_BACKS)
    assert {"sleep", "stop_all", "bad_rate"} <= {line.split()[1] for line in run.faults}


@pytest.mark.campaign
@pytest.mark.parametrize(
    ("owner", "name", "broken", "said"),
    [
        (age, "AWAY_S", 1e9, "return from sleep raised the loss"),
        (age.Ages, "resumed", lambda *_: None, "return from sleep raised the loss"),
        (outlier, "TIMES", 1e9, "is not left out"),
        (outlier, "TIMES", 0.5, "is left out"),
        (Founded, "after", lambda trained: Founded(trained.total), "are unseen"),
    ],
)
def test_a_broken_rule_against_set_backs_is_noticed(monkeypatch: pytest.MonkeyPatch, owner, name, broken, said) -> None:
    monkeypatch.setattr(owner, name, broken)

    assert any(said in line for seed in range(MUTANT_SEEDS) for line in replace(SET_BACKS, seed=seed).run().wrong)


def test_the_faults_do_disturb_exchanges_and_reconciling_mends_them() -> None:
    runs = list(Campaign(scenario=FaultScenario(nodes=12, interval_s=0.8), seeds=3).runs())

    assert sum(run.broken for run in runs) > 10
    assert sum(run.settled for run in runs) > 10
    done = {line.split()[1] for run in runs for line in run.faults if "left out" not in line}
    assert done == {kind.value for kind in EXCHANGE_FAULTS}


@pytest.mark.parametrize(
    "break_rule",
    [
        pytest.param(rule, id=rule.__name__, marks=[pytest.mark.campaign] if rule.__name__ in SELDOM_SHOW else [])
        for rule in BROKEN_RULES
    ],
)
def test_a_broken_rule_of_the_engine_is_noticed(break_rule: BreakRule, monkeypatch: pytest.MonkeyPatch) -> None:
    break_rule(monkeypatch)
    first = FIRST_SEED.get(break_rule.__name__, 0)
    scenarios = [FaultScenario(seconds=LONGER, seed=first + index, further=True) for index in range(MUTANT_SEEDS)]

    assert any(scenario.run().wrong for scenario in scenarios)


@pytest.mark.parametrize("node_type", FAULTY, ids=lambda node_type: node_type.__name__)
def test_a_node_that_breaks_a_rule_is_noticed(node_type: type[ExchangeNode]) -> None:
    scenarios = [FaultScenario(seconds=LONGER, seed=seed) for seed in range(MUTANT_SEEDS)]

    assert any(scenario.run(node_type=node_type).wrong for scenario in scenarios)


def test_views_that_stay_wrong_are_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Network, "connected", lambda _self, source, target: "n0:7000" not in (source, target))

    run = FaultScenario(nodes=4, seconds=2.0).run()

    assert run.converge_s is None
    assert any("nodes disagree on who is alive" in line for line in run.wrong)


def test_what_a_machine_trips_over_is_the_finding_of_its_seed() -> None:
    class Trips(ExchangeNode):
        def peer_dead(self, peer: object) -> None:
            raise ZeroDivisionError("tripped")

    runs = [FaultScenario(nodes=4, seconds=LONGER, seed=seed).run(node_type=Trips) for seed in range(2)]

    assert any("ZeroDivisionError" in line and "tripped" in line for run in runs for line in run.wrong)


def test_the_same_seed_gives_the_same_history_and_another_seed_another() -> None:
    once, again, other = (run_with_transcript(FaultScenario(nodes=4, seconds=5.0, seed=seed))[1] for seed in (1, 1, 2))

    assert once == again
    assert once != other


def test_a_campaign_sums_up_its_seeds_and_tells_of_each() -> None:
    seen: list[FaultRun] = []

    report = Campaign(scenario=FaultScenario(nodes=4, seconds=5.0), first_seed=3, seeds=4).report(seen.append)

    assert [run.seed for run in seen] == [3, 4, 5, 6]
    assert (report.seeds, report.failed, report.failures) == (4, 0, [])
    assert report.exchanges == sum(run.exchanges for run in seen)
    assert report.converge_s_max == max(run.converge_s or 0.0 for run in seen)


@pytest.mark.parametrize(
    "wrong", [{"nodes": 3}, {"seconds": 0.0}, {"loss": 1.5}, {"interval_s": 0.0}, {"resets": -1.0}]
)
def test_a_scenario_that_cannot_be_run_is_refused(wrong: dict[str, float]) -> None:
    with pytest.raises(ConfigError):
        FaultScenario(**wrong)  # type: ignore[arg-type]


def test_a_campaign_without_seeds_is_refused() -> None:
    with pytest.raises(ConfigError):
        Campaign(seeds=0)
