"""Compare the epochs, learning rates and setup of restarted nodes with those of plain Python."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator

from oracle.restarts.plan import EPOCHS, WAYS
from oracle.restarts.trial import Note, Trial
from oracle.trial import Notes

KILL_STEPS = 1
"""Steps by which the run's count may differ from its model after a kill: the last step may not have been counted."""
SHARED_STEPS = 4
"""Steps that two nodes may make too many or too few for each start, as they hear of each other with a delay."""


def wrong_training(trial: Trial) -> Iterator[str]:
    yield from _on_one_node(trial) if trial.plan.nodes == 1 else _on_two_nodes(trial)
    expected = {step["epoch"]: step["setup"] for step in _steps(trial.alone)}
    for name, notes in trial.nodes.items():
        for key in sorted(expected[0].keys() - ({"lr"} if trial.plan.schedule == "by step" else set())):
            if odd := [step for step in _steps(notes) if not _same(step["setup"][key], expected[step["epoch"]][key])]:
                epoch, value = odd[0]["epoch"], odd[0]["setup"][key]
                yield f"setup: {name} has {key} {value} for {expected[epoch][key]} in epoch {epoch} ({len(odd)} steps)"


def _steps(notes: Notes) -> Notes:
    return [note for note in notes if note["point"] == "step"]


def _same(value: object, expected: object) -> bool:
    return math.isclose(value, expected, rel_tol=1e-6) if isinstance(expected, float) else value == expected


def _on_one_node(trial: Trial) -> Iterator[str]:
    """Follow the model through all starts. Its *lineage*, the steps that have led to it, must be plain Python's."""
    notes, alone = trial.nodes["a"], _steps(trial.alone)
    lineages: dict[float, Notes] = {alone[0]["before"]["weight"]: []}
    lineage: Notes = []
    length_at: dict[int, int] = {}
    saved = due = kills = 0  # the steps in the node's checkpoint, and those that the next step must build on
    has_optimizer = True
    for note in notes:
        match note["point"]:
            case "checkpoint":
                saved = max(saved, length_at[note["asked_at"]] - KILL_STEPS)
            case "stopped":
                saved = due
            case "script killed" | "node killed":
                due, kills, has_optimizer = saved if note["point"] == "node killed" else due, kills + 1, False
            case "resumed":
                has_optimizer |= length_at[note["entry"][1]] > due + trial.plan.steps
                due = max(due, length_at[note["entry"][1]])
            case "step":
                if (earlier := lineages.get(note["before"]["weight"])) is None:
                    yield f"model: epoch {note['epoch']} goes on with a model that no step has led to"
                    return
                if len(earlier) < due:
                    yield f"model: epoch {note['epoch']} goes on with the model of step {len(earlier)}, not {due}"
                elif has_optimizer and earlier and note["before"] != earlier[-1]["after"]:
                    yield f"optimizer: epoch {note['epoch']} goes on with another state than that of its model"
                lineage = lineages[note["after"]["weight"]] = [*earlier, note]
                due, has_optimizer = len(lineage), True
        length_at[note["stamp"]] = len(lineage)
    slack, sizes = KILL_STEPS * kills, _sizes(lineage)
    if sum(abs(size - trial.plan.steps) for size in sizes) > slack:
        yield f"epochs: the model has had {sizes} steps, under plain Python {trial.plan.steps} in each"
    else:
        yield from _rates_by_step(trial, [(step, at - slack, at + slack) for at, step in enumerate(lineage)])


def _on_two_nodes(trial: Trial) -> Iterator[str]:
    plan, steps = trial.plan, [step for notes in trial.nodes.values() for step in _steps(notes)]
    sizes, slack = _sizes(steps), SHARED_STEPS * (1 + len(plan.stops))
    most = plan.steps * (1 if "--no-adascale" in plan.options else 2)  # with the gain, a step counts at least half
    kept = len(steps) - len(repeatable(trial))
    if min(sizes) < plan.steps / 2 or len(steps) < EPOCHS * plan.steps - slack or kept > EPOCHS * most + slack:
        yield f"epochs: the nodes have made {sizes} steps, plain Python {plan.steps} in each"
    begins = [(step, step["epoch"] * plan.steps) for step in steps]
    yield from _rates_by_step(trial, [(step, at - plan.steps // 2, at + plan.steps * 3 // 2) for step, at in begins])


def repeatable(trial: Trial) -> set[int]:
    """Return the stamps of the steps that kills may have cost two nodes."""
    notes = sorted((note for own in trial.nodes.values() for note in own), key=lambda note: note["stamp"])
    stops, lost = [note for note in trial.nodes["a"] if note["point"] in WAYS], []
    for stop, at in zip(trial.plan.stops, (note["stamp"] for note in stops), strict=False):
        if stop.how == "node killed":
            # The other node may not have heard of the last steps.
            lost += [step for step in _steps(trial.nodes["a"]) if step["stamp"] < at][-trial.plan.steps // 2 :]
        if stop.how == "node killed" and stop.of_all:
            saves = [note["asked_at"] for note in notes if note["point"] == "checkpoint"]
            saves += [note["entry"][1] for note in notes if note["point"] == "resumed"]
            saved = max((stamp for stamp in saves if stamp < at), default=0)
            lost += [step for step in _steps(notes) if saved < step["stamp"] < at]
    return {step["stamp"] for step in lost}


def _sizes(steps: Notes) -> list[int]:
    counts = Counter(step["epoch"] for step in steps)
    return [counts[epoch] for epoch in range(EPOCHS)]


def _rates_by_step(trial: Trial, windows: list[tuple[Note, int, int]]) -> Iterator[str]:
    """windows: each step, with the first and the last step of plain Python whose learning rate it may have."""
    rates = [step["setup"]["lr"] for step in _steps(trial.alone)]
    for step, first, last in windows * (trial.plan.schedule == "by step"):
        near, rate = rates[max(0, first) : last + 1], step["setup"]["lr"]
        lowest = min(near) if last < len(rates) else 0  # the schedule goes on falling in steps beyond the end
        if not lowest * (1 - 1e-6) <= rate <= max(near) * (1 + 1e-6):
            yield f"setup: a step of epoch {step['epoch']} has lr {rate:.4g}, not {min(near):.4g} to {max(near):.4g}"
            return
