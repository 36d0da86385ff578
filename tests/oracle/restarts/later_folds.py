"""Separate the folds of a trial, so that each can be judged as a training of its own."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from oracle.restarts.habits import FOLDS
from oracle.restarts.plan import WAYS
from oracle.restarts.training import wrong_training
from oracle.restarts.trial import Trial
from oracle.trial import Notes


def of_first_fold(trial: Trial) -> Trial:
    """Return a trial without the notes of later folds, and without the starts that follow the first fold's end."""
    nodes = {name: _first_fold(notes) for name, notes in trial.nodes.items()}
    return replace(trial, alone=_first_fold(trial.alone), nodes=nodes)


def wrong_later_folds(trial: Trial) -> Iterator[str]:
    for number in range(1, FOLDS[trial.plan.outer_loop].count if trial.plan.outer_loop in FOLDS else 0):
        nodes = {name: _later_fold(notes, number) for name, notes in trial.nodes.items()}
        plan = replace(trial.plan, stops=tuple(stop for stop in trial.plan.stops if stop.fold == number))
        of_fold = replace(trial, plan=plan, alone=_later_fold(trial.alone, number), nodes=nodes)
        yield from (f"folds: in fold {number}, {fault}" for fault in wrong_training(of_fold))


def _begins_at(notes: Notes, number: int) -> int:
    return next((at for at, note in enumerate(notes) if note.get("fold") == number), len(notes))


def _first_fold(notes: Notes) -> Notes:
    border = _begins_at(notes, 1)
    restart = next((at for at in range(border, len(notes)) if notes[at]["point"] in WAYS), len(notes))
    return [note for note in notes[:restart] if not note.get("fold")]


def _later_fold(notes: Notes, number: int) -> Notes:
    rest = notes[_begins_at(notes, number) :]
    return [note for note in rest if note.get("fold") == number or note["point"] in WAYS]
