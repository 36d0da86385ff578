"""Separate the run's training from what a script trains outside the run, and check that this is plain Python's."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from dataclasses import replace

from oracle.restarts.habits import FOLDS
from oracle.restarts.plan import EPOCHS, WAYS
from oracle.restarts.trial import Trial
from oracle.trial import Notes

STAYS_OUTSIDE = "no training of this start gets the run's model"
_STEPS = ("step", "no-op")


def of_run(trial: Trial) -> Trial:
    """Return a trial with only the notes of the run's training: the first fold, in the starts that have joined."""
    nodes = {name: _first_fold(_split(notes, trial.logs[name])[0]) for name, notes in trial.nodes.items()}
    return replace(trial, alone=_first_fold(trial.alone), nodes=nodes)


def wrong_later_folds(trial: Trial) -> Iterator[str]:
    for name, notes in trial.nodes.items():
        joined, outside = _split(notes, trial.logs[name])
        later = [note for note in joined if note.get("fold")]
        has_joined_again = any(note["point"] == "start" and note["stamp"] > _first_step(later) for note in joined)
        if has_joined_again and FOLDS[trial.plan.outer_loop].has_same_calls:
            yield f"folds: {name} has restarted in a later fold, and no warning says that it stays outside the run"
        if outside and not any(note["point"] == "training ends" for note in joined):
            yield f"folds: {name} has left the run before the run's training had ended"
        for training in _trainings([*later, *outside]):
            yield from (f"folds: on {name}, fold {training[0]['fold']} {fault}" for fault in _faults(trial, training))
        models = [note["model"] for note in notes if note.get("model")]
        if outside and len(set(models[-2:])) > 1:
            yield f"folds: a start outside the run has changed the run's model on {name}"


def _first_fold(notes: Notes) -> Notes:
    return [note for note in notes if not note.get("fold")]


def _first_step(notes: Notes) -> float:
    return min((note["stamp"] for note in notes if note["point"] in _STEPS), default=float("inf"))


def _split(notes: Notes, log: str) -> tuple[Notes, Notes]:
    """Return the notes of the starts that have joined the run, and of the last ones, which have each warned instead."""
    if not (count := log.count(STAYS_OUTSIDE)):
        return notes, []
    starts = [number for number, note in enumerate(notes) if note["point"] == "start"]
    border = starts[-count:][0]
    joined = notes[:border]
    while joined and joined[-1]["point"] in (*WAYS, "cleaned"):  # this stop has cost the run nothing
        joined = joined[:-1]
    return joined, notes[border:]


def _trainings(notes: Notes) -> list[Notes]:
    """Return the notes of each fold in each start."""
    begins = [number for number, note in enumerate(notes) if note["point"] == "training begins"]
    return [notes[begin:end] for begin, end in itertools.pairwise([*begins, len(notes)])]


def _faults(trial: Trial, training: Notes) -> Iterator[str]:
    """Yield how a training outside the run differs from that of plain Python."""
    begin = training[0]
    steps = [note for note in training if note["point"] in _STEPS]
    alone = [note for note in trial.alone if note["point"] in _STEPS and note["fold"] == begin["fold"]]
    if steps and steps[0]["before"]["weight"] != begin["weight"]:
        yield "has got another model than the script's own"
        return
    # The random numbers of a script that has resumed by itself differ, also under plain Python.
    has_resumed = begin["weight"] != alone[0]["before"]["weight"]
    keys = ("point", "epoch") if has_resumed else ("point", "epoch", "rows", "noise", "setup", "after")
    expected = alone[begin["made"] :]
    for step, other in zip(steps, expected, strict=False):
        if odd := [key for key in keys if step[key] != other[key]]:
            yield f"has {odd[0]} {step[odd[0]]} for {other[odd[0]]} in epoch {other['epoch']} of {EPOCHS}"
            return
    has_ended = any(note["point"] == "training ends" for note in training)
    if len(steps) > len(expected) or (has_ended and len(steps) < len(expected)):
        yield f"has had {len(steps)} steps, under plain Python {len(expected)}"
