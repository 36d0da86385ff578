"""Decide whether each node's script has done exactly what it does under plain Python. No warning excuses anything."""

from __future__ import annotations

import re
from collections.abc import Iterator

from oracle.exact.training import wrong_training
from oracle.exact.trial import Trial
from oracle.exact.way import wrong_way
from oracle.judge import Verdict

_OF_SCRIPT = re.compile(r" WARNING \S+ from-script: (.*)|RuntimeWarning: (?!.*sys\.modules)(.*)")
_TRUE_WARNINGS = re.compile("this node has missed epoch")


def judge(trial: Trial) -> Verdict:
    if failed := list(failures(trial)):
        return Verdict(wrong=failed)
    return Verdict(wrong=[*wrong_way(trial), *wrong_training(trial), *false_warnings(trial)])


def failures(trial: Trial) -> Iterator[str]:
    for name, notes in trial.nodes.items():
        log, starts = trial.logs[name], sum(note["kind"] == "start" for note in notes)
        # The workers and the other rank of a killed script may fail, and torchrun reports the kill.
        may_fail = name == "b" and trial.plan.event.endswith("killed") and (trial.plan.workers or trial.plan.ranks > 1)
        if trial.codes[name] != 0:
            yield f"end: {name} has ended with {trial.codes[name]}"
        elif starts > trial.plan.ranks * trial.plan.starts_of(name) or ("Traceback" in log and not may_fail):
            yield f"end: the script of {name} has failed"
        elif sum(note["kind"] == "end" for note in notes) != trial.plan.ranks:
            yield f"end: the script of {name} has not run to its end"


def false_warnings(trial: Trial) -> Iterator[str]:
    for name, log in trial.logs.items():
        texts = (match[1] or match[2] for match in _OF_SCRIPT.finditer(log))
        for text in dict.fromkeys(texts):
            if not (trial.plan.event != "none" and _TRUE_WARNINGS.search(text)):
                yield f"false warning: on {name}, {text[:200]}"
