"""Decide whether the scripts of all nodes end with the same best model, and whether that is the best of the run."""

from __future__ import annotations

from collections.abc import Iterator

from oracle.exact.judge import failures, false_warnings
from oracle.exact.trial import Trial
from oracle.exact.way import starts_of
from oracle.judge import Verdict
from oracle.trial import Notes


def judge(trial: Trial) -> Verdict:
    """Return `warned` if the best models differ only as an agreement was missed. A trial holds its scripts."""
    if failed := list(failures(trial)):
        return Verdict(wrong=failed)
    verdict = Verdict(wrong=list(false_warnings(trial)))
    ends = {name: _of(notes, "end")[-1] for name, notes in trial.nodes.items()}
    for name, end in ends.items():
        if end["score"] != end["best"]:
            verdict.wrong.append(f"best: on {name}, the best score is {end['best']}, and its model has {end['score']}")
        if end["score"] > min(note["score"] for note in _level_scores(trial.nodes[name], end["key"]) or [end]):
            verdict.wrong.append(f"best: {name} has lost a better model than that of {end['key']}")
    if len({end["digest"] for end in ends.values()}) > 1:
        found = "best: " + ", ".join(f"{name} has {end['digest']} of {end['key']}" for name, end in ends.items())
        missed = set(_missed_agreements(trial)) & {end["key"] for end in ends.values()}
        if missed:
            verdict.warned.append(f"{found}; no agreement at {sorted(missed)}")
        else:
            verdict.wrong.append(found)
    return verdict


def _of(notes: Notes, kind: str) -> Notes:
    return [note for note in notes if note["kind"] == kind and not note["rank"]]


def _level_scores(notes: Notes, best_key: str = "") -> Notes:
    """Return the scores that follow an update of the same start, and so are not those of a script that catches up.

    The last one of a start that has ended early does not count, as the script may not have kept that model.
    """
    starts, found = starts_of(notes, 0), []
    for start in starts:
        trained = next((at for at, note in enumerate(start) if note["kind"] == "update"), len(start))
        own = _of(start[trained:], "score")
        found += (
            own if start is starts[-1] else [note for note in own if note is not own[-1] or note["key"] == best_key]
        )
    return found


def _missed_agreements(trial: Trial) -> Iterator[str]:
    """Yield the validations in which both scripts were training, and had different models."""
    first, second = ({note["key"]: note["digest"] for note in _level_scores(notes)} for notes in trial.nodes.values())
    yield from (key for key in first.keys() & second.keys() if first[key] != second[key])
