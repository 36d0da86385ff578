"""The exact oracle passes a made-up run in which two nodes take turns, and finds each fault that is put into it."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import fields, replace
from typing import Any

import pytest
from oracle.exact.judge import judge
from oracle.exact.plan import BATCH, FIRST_SEED_WITH_STATE, ExactPlan, draw_exact, draw_with_best
from oracle.exact.script import files
from oracle.exact.trial import Trial
from oracle.spelling import SCRIPT
from oracle.trial import Notes

PLAN = ExactPlan(epochs=3, batches=10)


def notes_of(part: int, parts: int) -> Notes:
    """Return the notes of a script in which one of so many iterations is real."""
    notes: Notes = [{"kind": "start"}]
    batch = {"rows": [0], "serial": -1}
    for key in range(PLAN.steps):
        first, rate = key % PLAN.length * BATCH, 1 / (1 + key)
        if is_real := key % parts == part:
            batch = {"rows": list(range(first, first + BATCH)), "serial": key}
        notes.append({"kind": "iteration", "key": key, "seen": {"rates": [rate], "step": key}, **batch})
        notes += [{"kind": "backward", "rows": batch["rows"]}] * is_real
        notes += [{"kind": "update", "rows": batch["rows"], "rate": rate, "weight": 1}] * is_real
        if (key + 1) % PLAN.length == 0:
            values = {"key": key, "seen": {}, "weights": [0], "is_initial": False}
            notes += [{"kind": kind, **values} for kind in ("validation", "save")]
    return [{"rank": 0, "at": 0, **note} for note in (*notes, {"kind": "end", "weights": [0]})]


def made_up() -> Trial:
    nodes = {"a": notes_of(0, 2), "b": notes_of(1, 2)}
    desks = {name: {"log.txt": ["0", "1", "2"], "2.pt": []} for name in ("alone", *"ab")}
    return Trial(PLAN, notes_of(0, 1), nodes, dict.fromkeys("ab", 0), dict.fromkeys("ab", ""), desks)


def last(trial: Trial, kind: str) -> dict[str, Any]:
    return next(note for note in reversed(trial.nodes["b"]) if note["kind"] == kind)


FAULTS: dict[str, Callable[[Trial], object]] = {
    "leaves out iteration": lambda trial: trial.nodes["b"].pop(1),
    "leaves out validation": lambda trial: last(trial, "validation").update(kind="other"),
    "ends before save": lambda trial: last(trial, "save").update(kind="other"),
    "has {'rates'": lambda trial: last(trial, "iteration")["seen"].update(rates=[1]),
    "gradient of a copy": lambda trial: last(trial, "iteration").update(serial=27),
    "has the rows": lambda trial: last(trial, "update").update(rows=[0]),
    "times its weight": lambda trial: last(trial, "update").update(weight=0.75),
    "times its rate": lambda trial: last(trial, "update").update(rate=1),
    "are lacking": lambda trial: last(trial, "update").update(kind="other"),
    "other inputs": lambda trial: trial.nodes["b"].append({"rank": 0, "kind": "false value", "what": "an output"}),
    "not the run's model": lambda trial: last(trial, "save").update(weights=[1]),
    "different models": lambda trial: last(trial, "end").update(weights=[1]),
    "are missing": lambda trial: trial.desks["b"].pop("2.pt"),
    "the log has": lambda trial: trial.desks["b"]["log.txt"].append("2"),
    "false warning": lambda trial: trial.logs.update(b="12:00 WARNING b from-script: give the nodes --steps"),
}


def test_nodes_that_take_turns_agree() -> None:
    assert not judge(made_up()).wrong


@pytest.mark.parametrize("words", FAULTS)
def test_a_fault_is_found(words: str) -> None:
    FAULTS[words](trial := made_up())
    assert words in "\n".join(judge(trial).wrong)


@pytest.mark.parametrize(("first", "words"), [(10, ""), (15, ""), (0, "repeats validation"), (20, "leaves out")])
def test_a_restart_goes_on_in_the_interrupted_epoch(first: int, words: str) -> None:
    trial = replace(made_up(), plan=replace(PLAN, event="drained"))
    notes = trial.nodes["b"]
    places = {note["key"]: at for at, note in enumerate(notes) if note["kind"] == "iteration"}
    again = [note for note in notes[places[first] : places[15]] if note["kind"] not in ("backward", "update")]
    trial.nodes["b"] = [*notes[: places[15]], notes[0], *again, *notes[places[max(first, 15)] :]]
    wrong = judge(trial).wrong
    assert words in wrong[0] if words else not wrong


def test_two_hundred_seeds_have_each_habit_and_are_valid_python() -> None:
    plans = [draw_exact(first + seed) for first in (0, FIRST_SEED_WITH_STATE) for seed in range(200)]
    with_best = [draw_with_best(seed) for seed in range(200)]
    for field in fields(ExactPlan):
        drawn = with_best if field.name in ("keeps", "best_at", "patience") else plans
        assert sum(getattr(plan, field.name) != field.default for plan in drawn) >= 5, field.name
    for plan in plans + with_best:
        compile(files(plan)[SCRIPT], SCRIPT, "exec")
