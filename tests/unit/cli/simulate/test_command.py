"""`adpsgd-node simulate`: what it prints, and what it refuses."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from adpsgd_node.sim import FaultRun, FaultScenario, Network

FAULTS = ["simulate", "faults", "--nodes", "4", "--seconds", "4"]


def test_the_last_line_is_one_json_object_with_the_figures(cli) -> None:
    cli("simulate", "membership", "--members", "16", "--minutes", "1", "--loss", "0", "--seed", "3", "--json")
    figures = json.loads(cli.out.splitlines()[-1])
    expected = {"members": 16, "preset": "lan", "loss": 0.0, "seed": 3, "false_deaths": 0, "converged": True}
    assert {key: figures[key] for key in expected} == expected
    assert 4 <= figures["detection_s_max"] <= 15  # a suspect's time to refute, and the limit of the `lan` preset
    assert figures["messages_per_node_s"] > 1
    assert figures["wall_s"] >= 0


def test_without_json_the_figures_are_lines_for_people(cli) -> None:
    cli("simulate", "membership", "--members", "4", "--minutes", "0.5", "--crash", "0")
    assert "4 members, preset lan, loss 5.0%" in cli.out
    assert "noticed by all:        not measured" in cli.out


def test_faults_end_with_one_json_object_of_all_seeds(cli) -> None:
    figures = json.loads(cli(*FAULTS, "--seeds", "2", "--first-seed", "7", "--json").splitlines()[-1])
    expected = {"nodes": 4, "first_seed": 7, "seeds": 2, "failures": [], "mass_drift": 0, "stuck": 0, "unconverged": 0}
    assert {key: figures[key] for key in expected} == expected
    assert {"converge_s_max", "converge_s_median", "exchanges", "broken", "settled", "wall_s"} <= figures.keys()


def test_a_failing_seed_is_named_with_the_command_that_replays_it(cli, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Network, "connected", lambda _self, source, target: "n0:7000" not in (source, target))
    assert "the run with seed 5 failed:" in cli(*FAULTS, "--seeds", "1", "--first-seed", "5", code=1)
    assert "simulate faults --nodes 4 --seconds 4 --loss 0.05 --seed 5 --trace seed-5.txt" in cli.out
    assert "failed seeds:          1" in cli.out


def test_one_seed_writes_its_transcript(cli, tmp_path: Path) -> None:
    cli(*FAULTS, "--seed", "3", "--trace", path := tmp_path / "seed.txt")
    head, *lines = path.read_text().splitlines()
    assert head.startswith("> faults nodes=4 seconds=4.0 ")
    assert " seed=3 " in head
    assert lines[-1] == "all is well"
    assert len(lines) > 50


def test_seeds_that_fail_become_transcripts(cli, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    run = FaultScenario.run

    def seed_6_fails(scenario: FaultScenario, **given: Any) -> FaultRun:
        with monkeypatch.context() as patch:
            if scenario.seed == 6:
                patch.setattr(Network, "connected", lambda _self, source, target: "n0:7000" not in (source, target))
            return run(scenario, **given)

    monkeypatch.setattr(FaultScenario, "run", seed_6_fails)
    folder = tmp_path / "failed" / "seeds"
    cli(*FAULTS, "--seeds", "3", "--first-seed", "5", "--trace", folder, code=1)
    (path,) = folder.iterdir()
    assert f"transcript: {path}" in cli.out
    head, *lines = path.read_text().splitlines()
    assert " seed=6 " in head
    assert any(line.startswith("WRONG: nodes disagree on who is alive") for line in lines), lines[-3:]


def test_what_cannot_be_simulated_is_refused(cli) -> None:
    assert "moon" in cli.error("simulate", "membership", "--preset", "moon")
    for wrong in (["--trace", "/dev/null/x"], ["--nodes", "2"], ["--seed", "1", "--trace", "/no/such/x.txt"]):
        cli.error(*FAULTS, *wrong)
