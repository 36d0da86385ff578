"""Run the script of a `TrainingsPlan`, and decide whether the nodes have shared each training, with its own model."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from pathlib import Path

from oracle.exact.judge import failures, false_warnings
from oracle.exact.plan import BATCH
from oracle.exact.training import untold_rows, updates_of
from oracle.exact.trial import Cluster, Trial, read_trial
from oracle.exact.way import AGREED, starts_of
from oracle.judge import Verdict
from oracle.restarts.training import SHARED_STEPS
from oracle.spelling import SCRIPT
from oracle.trainings.plan import WITHOUT_LENGTH, TrainingsPlan
from oracle.trainings.script import files
from oracle.trial import Notes, count_notes
from safetensors.numpy import load_file

from support.node_process import Nodes

LEAST_TRAINED = 0.25
"""The part of one machine's change that a model must have. Without the gain, two nodes move it about half as far."""


async def try_trainings(plan: TrainingsPlan, nodes: Nodes) -> Verdict:
    folder = nodes.folder
    for name, text in files(plan).items():
        (folder / name).write_text(text)
    await nodes.run_alone([str(folder / SCRIPT), str(folder), "alone", "0"])
    await Cluster(plan, nodes).train(count_notes(folder, "alone", "iteration"))
    trial = read_trial(plan, folder, {name: nodes.started[name].process.poll() for name in "ab"})
    if failed := list(failures(trial)):
        return Verdict(wrong=failed)
    wrong = [*false_warnings(trial), *_wrong_way(trial)]
    for number in range(plan.trainings):
        faults = [*_wrong_results(plan, trial, number), *_wrong_rows(plan, trial, number)]
        wrong += (f"training {number + 1}: {fault}" for fault in [*faults, *_wrong_files(plan, trial, number, folder)])
    return Verdict(wrong=wrong)


def _of(notes: Notes, kind: str) -> Notes:
    return [note for note in notes if note["kind"] == kind]


def _results(notes: Notes, number: int) -> Notes:
    return [note for note in _of(notes, "result") if note["key"] == number]


def _wrong_way(trial: Trial) -> Iterator[str]:
    """Yield whether a script has lacked an iteration or a validation, had another rate, or logged an epoch twice."""
    rates = {note["key"]: note["seen"] for note in _of(trial.alone, "iteration")}
    for name, notes in trial.nodes.items():
        if "makes training" in trial.logs[name]:
            yield f"way: {name} has made a training alone"
        for kind in ("iteration", "validation"):
            if lacking := {note["key"] for note in _of(trial.alone, kind)} - {note["key"] for note in _of(notes, kind)}:
                yield f"way: {name} lacks {kind} {min(lacking)}"
        if odd := [note["key"] for note in _of(notes, "iteration") if note["seen"] != rates[note["key"]]]:
            yield f"way: {name} has another rate in iteration {odd[0]}"
        log = trial.desks[name]["log.txt"]
        is_restarted = len(starts_of(notes, 0)) > 1  # a log gets no entry of a replay
        if log != [entry for entry in trial.desks["alone"]["log.txt"] if entry in log or not is_restarted]:
            yield f"files: the log of {name} has {log}"


def _wrong_results(plan: TrainingsPlan, trial: Trial, number: int) -> Iterator[str]:
    """Compare what each start of each node has after a training."""
    results = [note for notes in trial.nodes.values() for note in _results(notes, number)]
    (alone,) = _results(trial.alone, number)
    if not all(_results(notes, number) for notes in trial.nodes.values()):
        yield "a node has no result"
    if any(note["draws"] != results[0]["draws"] or note["rows"] != results[0]["rows"] for note in results):
        yield "the random numbers after it differ"
    for note in results:
        if {row for row, mark in enumerate(note["marks"]) if mark} - set(note["rows"]):
            yield "its model has been trained on other rows"
        elif sum(note["marks"]) / sum(alone["marks"]) < LEAST_TRAINED:
            yield f"its model has only {sum(note['marks']) / sum(alone['marks']):.0%} of one machine's training"
    last = [_results(notes, number)[-1]["marks"] for notes in trial.nodes.values() if _results(notes, number)]
    if not plan.keeps and _differ(last[0], last[-1]):  # `--best` judges best models
        yield "the scripts have different models after it"


def _wrong_rows(plan: TrainingsPlan, trial: Trial, number: int) -> Iterator[str]:
    updates = [
        update
        for name, notes in trial.nodes.items()
        for start, own in enumerate(starts_of(notes, 0))
        for update in updates_of(own, name, 0, start)
    ]
    untold, updates = untold_rows(trial, updates), [one for one in updates if one.key // plan.steps == number]
    batches = [batch for update in updates for batch in update.batches]
    if len(batches) > len({batch["serial"] for batch in batches}):
        yield "a batch was trained again"
    visits, due = Counter(row for batch in batches for row in batch["rows"]), plan.steps * BATCH
    last_step = BATCH * (plan.loop == "range")  # a loop that counts its steps finishes before its last one
    rows = _results(trial.nodes["a"], number)[-1]["rows"]
    # A training whose end the source does not show may have rows of a further epoch in place of some of its last one.
    has_length = plan.form not in WITHOUT_LENGTH or number + 1 == plan.trainings
    if (lacking := sum(max(0, plan.epochs - (not has_length) - visits[row]) for row in rows)) > untold + last_step:
        yield f"{lacking} visits of its epochs are lacking"
    if visits.total() < due - last_step - (not has_length) * SHARED_STEPS * BATCH:
        yield f"the nodes have trained {visits.total()} rows, plain Python {due}"
    if not plan.gain and visits.total() > due + untold + SHARED_STEPS * BATCH:
        yield f"the nodes have trained {visits.total()} rows, plain Python only {due}"
    if plan.event == "none" and len({update.node for update in updates}) == 1:
        yield "only one node has trained it"


def _wrong_files(plan: TrainingsPlan, trial: Trial, number: int, folder: Path) -> Iterator[str]:
    names = [f"training-{number + 1}/model.safetensors", *["model.safetensors"] * (number + 1 == plan.trainings)]
    for node, notes in trial.nodes.items():
        for name in names:
            if not (path := folder / "out" / node / name).exists():
                yield f"{node} lacks {name}"
            elif not plan.keeps and _differ(load_file(path)[f"marks.{number}"], _results(notes, number)[-1]["marks"]):
                yield f"{name} of {node} is not the model that the script has had"


def _differ(marks: list[float], others: list[float]) -> bool:
    return any(abs(one - other) > AGREED for one, other in zip(marks, others, strict=True))
