"""Check the rows, weights and learning rates of the real backward passes and updates of the nodes."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass

from oracle.differences import UNTOLD_S
from oracle.exact.plan import BATCH, COUNTED
from oracle.exact.trial import Trial
from oracle.exact.way import starts_of
from oracle.restarts.training import SHARED_STEPS
from oracle.trial import Notes

from adpsgd_node.core.gain.instability import MAX_GAIN

NODES = 2
UNHEARD_STEPS = 2 * NODES
"""If only backward passes are shared: the steps that may stay untrained, as each node has left them to the other."""


@dataclass(frozen=True)
class Update:
    """A step of one rank that has changed the model."""

    node: str
    rank: int
    start: int
    key: int
    """The number of its last iteration."""
    at: float
    rate: float
    weight: float
    """The sum of the weights of its batches."""
    rows: list[int]
    """The rows in its gradient."""
    batches: Notes
    """The iterations that have had a real backward pass."""


def wrong_training(trial: Trial) -> Iterator[str]:
    updates: list[Update] = []
    for name, notes in trial.nodes.items():
        for rank in range(trial.plan.ranks):
            for start, own in enumerate(starts_of(notes, rank)):
                updates += updates_of(own, name, rank, start)
                yield from (f"backward: on {name}, {fault}" for fault in list(_wrong_backwards(trial, own))[:1])
    expected = {update.key: update for update in updates_of(trial.alone, "alone", 0, 0)}
    for check in (_wrong_gradients, _wrong_rates):
        faults = list(check(trial, updates, expected))
        yield from (f"{fault} ({len(faults)} steps)" for fault in faults[:1])
    yield from _wrong_rows(trial, updates, list(expected.values()))


def updates_of(notes: Notes, name: str, rank: int, start: int) -> Iterator[Update]:
    batches: Notes = []
    iteration = {"seen": {"step": -1}}
    for note in notes:
        if note["kind"] == "iteration":
            batches, iteration = batches if note["seen"]["step"] == iteration["seen"]["step"] else [], note
        elif note["kind"] == "backward":
            batches = [*batches, iteration]
        elif note["kind"] == "update":
            values = (note[key] for key in ("at", "rate", "weight", "rows"))
            yield Update(name, rank, start, iteration["key"], *values, batches)


def _wrong_backwards(trial: Trial, notes: Notes) -> Iterator[str]:
    """Yield the real backward passes on a copy, or on other rows than those of the script's batch.

    Without a loader, a batch may come to a dry iteration first, as when the script draws ahead. Such a batch is a copy
    only once it has had a backward pass.
    """
    uses = "backward" if trial.plan.supply == "random" else "iteration"
    serials, iteration = Counter[int](), {}
    for note in notes:
        iteration = note if note["kind"] == "iteration" else iteration
        if note["kind"] == uses:
            serials[iteration["serial"]] += 1
        if note["kind"] == "backward" and serials[iteration["serial"]] > 1:
            yield f"iteration {iteration['key']} computes the gradient of a copy"
        elif note["kind"] == "backward" and set(note["rows"]) != set(iteration["rows"]):
            yield f"iteration {iteration['key']} computes the gradient of the rows {note['rows']}"


def _wrong_gradients(trial: Trial, updates: list[Update], expected: dict[int, Update]) -> Iterator[str]:
    """Yield the updates whose gradient has other rows than their real batches, or another weight than a whole step."""
    rows: dict[tuple[str, int, int], list[set[int]]] = {}
    for update in updates:
        own = {row for batch in update.batches for row in batch["rows"]}
        rows.setdefault((update.node, update.start, update.key), []).append(own)
    for update in updates:
        where, of_ranks = (
            f"on {update.node}, the step after iteration {update.key}",
            rows[update.node, update.start, update.key],
        )
        if update.key not in expected or len(of_ranks) != trial.plan.ranks:
            yield f"gradient: {where} is not one of plain Python, or not one of all ranks"
        elif set(update.rows) != set().union(*of_ranks):
            yield f"gradient: {where} has the rows {update.rows}, and its batches {of_ranks}"
        elif not math.isclose(update.weight, expected[update.key].weight, rel_tol=1e-4):
            yield f"gradient: {where} has {update.weight / expected[update.key].weight:.3f} times its weight"


def _wrong_rates(trial: Trial, updates: list[Update], expected: dict[int, Update]) -> Iterator[str]:
    """Yield the updates without the script's own rate. With the gain, a new node also warms its rate up."""
    least, most = (0.01, MAX_GAIN) if trial.plan.gain else (1, 1)
    for update in (update for update in updates if update.key in expected):
        if not least - 1e-9 <= (factor := update.rate / expected[update.key].rate) <= most + 1e-9:
            yield f"rate: on {update.node}, the step after iteration {update.key} has {factor:.3f} times its rate"


def _wrong_rows(trial: Trial, updates: list[Update], expected: list[Update]) -> Iterator[str]:
    """Yield whether an epoch's rows have not all been trained, or have been trained again without a reason."""
    plan = trial.plan
    batches = [batch for update in updates for batch in update.batches]
    if (again := len(batches) - len({batch["serial"] for batch in batches})) > 0:
        yield f"rows: {again} batches were trained again"
    visits = Counter(row for batch in batches for row in batch["rows"])
    due = plan.ranks * sum(len(batch["rows"]) for update in expected for batch in update.batches)
    trained, untold = visits.total(), untold_rows(trial, updates)
    step = plan.accumulation * BATCH * plan.ranks
    surplus = SHARED_STEPS * step
    # A loop that counts its steps finishes before its last one, so that a save before that step has the run's model.
    last_step = step * (plan.loop in (*COUNTED, "until a step"))
    last_step += UNHEARD_STEPS * step * bool(plan.state and plan.event != "none")
    if trained < due - last_step:
        yield f"rows: the nodes have trained {trained}, plain Python {due}"
    elif trained > due * (NODES if plan.gain else 1) + untold + surplus:
        yield f"rows: the nodes have trained {trained}, plain Python only {due}"
    if plan.supply != "random":
        # What a killed node has not told is trained again, and counts toward the target in place of other rows.
        epochs = due // plan.size
        if (
            lacking := sum(max(0, epochs - visits[row]) for row in range(plan.size))
        ) > untold + last_step + _before_change(trial, updates):
            yield f"rows: {lacking} visits of {epochs} whole epochs are lacking"


def _before_change(trial: Trial, updates: list[Update]) -> int:
    """Return how many rows the epoch in which the way changes may have twice, in place of others."""
    if trial.plan.state in ("", "in order"):
        return 0
    rows = sum(len(batch["rows"]) for update in updates if not update.start for batch in update.batches)
    return min(rows, trial.plan.size // NODES)


def untold_rows(trial: Trial, updates: list[Update]) -> int:
    """Return the rows in the last steps of a killed node, of which the other node may not have heard."""
    killed = [update for update in updates if (update.node, update.start) == ("b", 0)]
    if trial.plan.event != "node killed" or not killed:
        return 0
    last = [update for update in killed if update.at >= killed[-1].at - UNTOLD_S]
    return sum(len(batch["rows"]) for update in last for batch in update.batches)
