"""The judge of `make programs` finds each kind of fault, and a result goes into its row of the manual."""

from __future__ import annotations

import math
from dataclasses import replace

import pytest

from programs.catalog import PROGRAMS
from programs.judge import Machine, Result, Step, faults, warnings_in
from programs.page import BEGIN, END, row, with_row

PROGRAM = replace(next(program for program in PROGRAMS if program.has_trainer), accumulates=False)


def machine(batches: int, *, schedule: float = 1.0, until: float = 1.0, loss: float = 1.0) -> Machine:
    """schedule: how fast its rate falls, relative to the run. until: the part of the run at its last step."""
    positions = [until * (step + 1) / batches for step in range(batches)]
    return Machine(batches=batches, steps=[Step(one, [1.0, 1 - schedule * one]) for one in positions], loss=loss)


GOOD = Result(
    alone=machine(100),
    nodes=[machine(60), machine(60)],
    distances=[0, 0],
    disagreement=0,
    warnings=[],
    is_backward_only=False,
)


def test_nodes_that_train_as_one_machine_have_no_fault() -> None:
    assert list(faults(PROGRAM, GOOD)) == []


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"nodes": [machine(60), machine(95)]}, "one node has trained 95%"),
        ({"nodes": [machine(60), machine(30)]}, "together have trained only 90%"),
        ({"nodes": [machine(60), machine(60, schedule=0.9)]}, "node b has a wrong rate"),
        ({"nodes": [machine(60), machine(60, until=0.5)]}, "last step at 50%"),
        ({"nodes": [machine(60), machine(60, loss=1.1)]}, "held-out loss of 1.1"),
        ({"nodes": [machine(60), machine(60, loss=math.nan)]}, "held-out loss of nan"),
        ({"distances": [0, 1e-4]}, "of node b differs from the run's model"),
        ({"disagreement": 0.01}, "models that differ by 1.0e-02"),
        ({"warnings": ["the loop ends by its own count"]}, "a node warns: the loop"),
    ],
)
def test_each_difference_from_one_machine_is_a_fault(changes: dict, words: str) -> None:
    (fault,) = faults(PROGRAM, replace(GOOD, **changes))
    assert words in fault


@pytest.mark.parametrize(("accumulates", "batches", "count"), [(True, 60, 0), (True, 61, 1), (False, 61, 0)])
def test_a_program_that_accumulates_must_nearly_halve_a_nodes_samples(accumulates, batches, count) -> None:
    result = replace(GOOD, nodes=[machine(50), machine(batches)])
    assert len(list(faults(replace(PROGRAM, accumulates=accumulates), result))) == count


def test_a_plain_loop_must_make_each_step_of_one_machine() -> None:
    plain = next(program for program in PROGRAMS if not (program.has_trainer or program.saves_average))
    whole = replace(machine(100), batches=60)
    assert not list(faults(plain, replace(GOOD, nodes=[whole, whole])))
    (fault,) = faults(plain, replace(GOOD, nodes=[whole, machine(60)]))
    assert "node b has not made one machine's 100 steps" in fault


@pytest.mark.parametrize(("shows_length", "distance", "count"), [(True, 1e-4, 2), (False, 1e-4, 0), (False, 0.01, 1)])
def test_the_last_file_of_a_loop_of_unknown_length_is_within_the_tolerance(shows_length, distance, count) -> None:
    result = replace(GOOD, distances=[0, distance], warnings=["last.pt was written before the nodes agreed"])
    assert len(list(faults(replace(PROGRAM, shows_length=shows_length), result))) == count


def test_the_warnings_of_both_nodes_are_read_once() -> None:
    line = "10:00:00 WARNING a from-script: it lags. Start the nodes with {}, this one as: adpsgd-node up --auto x\n"
    log = 2 * (line.format("--epochs 3") + line.format("--epochs 3 --batches 'm:s[0]'"))
    assert len(warnings_in(log)) == 2


def test_a_result_replaces_only_the_row_of_its_program() -> None:
    page = f"before\n{BEGIN}{END}after\n"
    for program in PROGRAMS:
        page = with_row(page, program, GOOD)
    newer = replace(GOOD, nodes=[machine(70), machine(60)])
    assert page.count("| 60 % |") == len(PROGRAMS)
    assert with_row(page, PROGRAM, newer) == page.replace(row(PROGRAM, GOOD), row(PROGRAM, newer))
