"""Decide whether restarted nodes have trained and kept what plain Python does."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Any

from oracle.judge import Verdict
from oracle.restarts.keeping import endings_of, wrong_files, wrong_kept_model
from oracle.restarts.later_folds import of_first_fold, wrong_later_folds
from oracle.restarts.plan import WAYS
from oracle.restarts.training import wrong_training
from oracle.restarts.trial import Trial
from oracle.restarts.understanding import wrong_understanding

from adpsgd_node.daemon.config.settings import UNFINISHED_EXIT_CODE

_REASON_FOR_REPLAY = re.compile(r"replays .*, as ")


def judge(trial: Trial) -> Verdict:
    if failures := list(_failures(trial)):
        return Verdict(wrong=failures)
    wrong = list(wrong_later_folds(trial))
    trial = of_first_fold(trial)
    wrong += wrong_training(trial)
    if trial.plan.has_habits:
        wrong += wrong_understanding(trial)
    for name, notes in trial.nodes.items():
        wrong += [f"files: on {name}, {fault}" for fault in wrong_files(trial.plan, notes, trial.logs[name])]
        wrong += [f"best: on {name}, {fault}" for fault in wrong_kept_model(trial.plan, notes, trial.logs[name])]
        replayed = [ending.epoch for ending in endings_of(notes) if ending.is_replay]
        if replayed and not _REASON_FOR_REPLAY.search(trial.logs[name]):
            wrong.append(f"replay: {name} has run the epochs {replayed} again, and no line says why")
    return Verdict(wrong=wrong)


def _has_failed(note: Mapping[str, Any]) -> bool:
    """Return whether a note has an exit code of failure. A node that was stopped need not have finished the run."""
    is_stop = note["point"] == "stopped" and note.get("code") == UNFINISHED_EXIT_CODE
    return bool(note.get("code")) and not is_stop


def _failures(trial: Trial) -> Iterator[str]:
    for name, notes in trial.nodes.items():
        points = [note["point"] for note in notes]
        if codes := [note["code"] for note in notes if _has_failed(note)]:
            yield f"end: {name} has ended with {codes}"
        elif trial.logs[name].count("Traceback") > trial.logs[name].count("in _serve\n"):  # a killed script's worker
            yield f"end: the script of {name} has failed"
        elif "end" not in points:
            yield f"end: the script of {name} has not run to its end"
        elif name == "a" and trial.plan.stops and not set(points) & set(WAYS):
            yield "end: the script has not come to the point of its stop"
