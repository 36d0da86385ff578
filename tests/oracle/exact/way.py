"""Compare the iterations, validations, saves and files of each node's script with those of plain Python."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from typing import Any

from oracle.exact.plan import BATCH, COUNTED, TRAINERS
from oracle.exact.trial import Trial
from oracle.trial import Notes

from adpsgd_node.core.loop.passes import USUAL_READ_AHEAD

EVENTS = ("iteration", "validation", "save", "look")
AGREED = 1e-3
"""The largest difference between weights after the final averaging, which ends when the models are close."""


def starts_of(notes: Notes, rank: int) -> list[Notes]:
    """Return the notes of one rank, for each start of its script."""
    own = [note for note in notes if note["rank"] == rank]
    firsts = [number for number, note in enumerate(own) if note["kind"] == "start"]
    return [own[first:end] for first, end in itertools.pairwise([*firsts, len(own)])]


def wrong_way(trial: Trial) -> Iterator[str]:
    for name, notes in trial.nodes.items():
        for rank in range(trial.plan.ranks):
            expected = [one for one in trial.alone if one["kind"] in EVENTS and not (rank and one["kind"] == "save")]
            fault = next(_wrong_events(trial, expected, starts_of(notes, rank)), None)
            yield from [f"way: on {name}, rank {rank} {fault}"] * bool(fault)
        for what in {note["what"] for note in notes if note["kind"] == "false value"}:
            yield f"value: on {name}, {what} belongs to other inputs"
        yield from (f"state: on {name}, {fault}" for fault in list(_wrong_states(trial, notes))[:1])
        yield from (f"files: on {name}, {fault}" for fault in _wrong_files(trial, name))
    ends = [note["weights"] for notes in trial.nodes.values() for note in notes if note["kind"] == "end"]
    if any(abs(one - other) > AGREED for end in ends for one, other in zip(end, ends[0], strict=True)):
        yield "weights: the scripts end with different models"


def _wrong_states(trial: Trial, notes: Notes) -> Iterator[str]:
    """Yield the iterations of a script's last start that find another state than under plain Python, or a copy."""
    serials: set[int] = set()
    for note in starts_of(notes, 0)[-1] if trial.plan.state else []:
        if note["kind"] == "false state":
            yield f"iteration {note['key']} finds {note['found']} for {note['expected']}"
        elif note["kind"] == "iteration":
            yield from [f"iteration {note['key']} has a copy of a batch"] * (note["serial"] in serials)
            serials.add(note["serial"])


def _catches_up(trial: Trial, notes: Notes) -> int:
    """Return the notes of a start in which a Trainer may leave out steps: those before its first update."""
    if trial.plan.loop not in TRAINERS:
        return 0
    return next((number for number, note in enumerate(notes) if note["kind"] == "update"), len(notes))


def _name(note: dict[str, Any]) -> str:
    return f"{note['kind']} {note['key']}"


def _wrong_events(trial: Trial, expected: Notes, starts: list[Notes]) -> Iterator[str]:
    """Follow a script through its starts. A start may leave out only what an earlier one has been through."""
    places = {_name(note): place for place, note in enumerate(expected)}
    reached = 0
    for notes in starts:
        due, repeatable = 0, _first_repeatable(trial, expected, reached)
        caught_up = _catches_up(trial, notes)
        for number, note in ((number, note) for number, note in enumerate(notes) if note["kind"] in EVENTS):
            if (place := places.get(_name(note))) is None:
                yield f"has {_name(note)}, which plain Python has not"
                return
            if place < due:
                yield f"goes back to {_name(note)}"
            elif place > max(due, reached) and number >= caught_up:
                yield f"leaves out {_name(expected[max(due, reached)])}"
            elif not _is_same(trial, note["seen"], expected[place]["seen"]):
                yield f"has {note['seen']} for {expected[place]['seen']} in {_name(note)}"
            elif note["kind"] != "iteration" and place < repeatable:
                yield f"repeats {_name(note)} after a restart"
            due = place + 1
        reached = max(reached, due)
    if reached < len(expected):
        yield f"ends before {_name(expected[reached])}"


def _is_same(trial: Trial, seen: dict[str, Any], expected: dict[str, Any]) -> bool:
    """Compare two notes. The short batch of an epoch is trained by any node, so a pass may have it twice, or never."""
    plan = trial.plan
    # Until a backward pass is overdue, a pass with gradients gets this node's next batches, which may end an epoch.
    unproven = (
        (max(USUAL_READ_AHEAD, plan.accumulation + 1) + 2 * plan.workers) * BATCH * (plan.looks == "with gradients")
    )
    allowed = {"trained": -plan.short_batch % BATCH, "different": unproven}
    return all(
        abs(seen[key] - value) <= allowed[key] if key in allowed else seen[key] == value
        for key, value in expected.items()
    )


def _first_repeatable(trial: Trial, expected: Notes, reached: int) -> int:
    """Return the first place that a restart may repeat: the start of the epoch, or of the step, that was interrupted.

    A node records an epoch when the next one begins. It does not record the steps of a loop that fetches a step's
    batches in the step before. A script with state may go through all its iterations to get that state back.
    """
    plan = trial.plan
    fetches_ahead = plan.supply in ("reads ahead", "thread") or (plan.loop, plan.supply) == ("while", "loader")
    if (plan.loop in COUNTED and fetches_ahead) or plan.state:
        return 0
    each = plan.accumulation if plan.loop in COUNTED else plan.length
    beginnings = (
        at for at, note in enumerate(expected[:reached]) if note["kind"] == "iteration" and not note["key"] % each
    )
    return max(beginnings, default=0)


def _replayed_validations(starts: list[Notes]) -> set[str]:
    """Return the validations that only a restarted script has made, before it trained. A log gets none of a replay."""
    replayed: set[str] = set()
    for number, start in enumerate(starts[1:], 1):
        replay = itertools.takewhile(lambda note: note["kind"] != "update", start)
        earlier = {note["key"] for notes in starts[:number] for note in notes if note["kind"] == "validation"}
        replayed |= {note["key"] for note in replay if note["kind"] == "validation"} - earlier
    return replayed


def _wrong_files(trial: Trial, name: str) -> Iterator[str]:
    desk, expected = trial.desks[name], trial.desks["alone"]
    saves = (note for start in starts_of(trial.nodes[name], 0) for note in start if note["kind"] == "save")
    if untrained := sorted(note["key"] for note in saves if note["is_initial"]):
        yield f"the saves {untrained} have the initial weights"
    if trial.plan.loop in TRAINERS:  # it lacks the files of the steps that it has left out
        keys = {note["key"] for note in trial.nodes[name] if note["kind"] in ("validation", "save")}
        expected = {
            file: [key for key in lines if key in keys] for file, lines in expected.items() if file == "log.txt"
        }
    if missing := sorted(expected.keys() - desk.keys()):
        yield f"{missing} are missing"
    log = desk.get("log.txt", [])
    # A script that resumes from its own checkpoint writes the entries after that again, also under plain Python.
    replayed = _replayed_validations(starts_of(trial.nodes[name], 0))
    due = [entry for entry in expected["log.txt"] if entry in log or entry not in replayed]
    if (list(dict.fromkeys(log)) if trial.plan.resumes else log) != due:
        yield f"the log has {log}"
    notes = [note for note in starts_of(trial.nodes[name], 0)[-1] if note["kind"] in ("iteration", "save", "end")]
    after_training = list(itertools.takewhile(lambda note: note["kind"] != "iteration", reversed(notes)))
    if odd := [note["key"] for note in after_training if note["weights"] != notes[-1]["weights"]]:
        yield f"{odd} follow the last step, but have not the run's model"
