"""The oracle fails made-up runs that have trained other samples or rates than one machine, and passes right ones."""

from __future__ import annotations

import itertools
import random
from collections.abc import Callable, Iterator
from dataclasses import replace

import pytest
from oracle.differences import differences
from oracle.habits import Habits
from oracle.judge import judge
from oracle.keeping import lost_work
from oracle.script import BATCH, RATE, VALIDATION
from oracle.trial import BATCH_S, Notes, Trial

from adpsgd_node.core.run.progress import Totals

SIZE, EPOCHS = 320, 4
STEPS = EPOCHS * SIZE // BATCH
UNTOLD = 20
"""The last steps of a killed node, which the run does not count, and whose samples are trained again."""


def batches_of(seed: int, size: int = SIZE) -> Iterator[list[int]]:
    """Yield the batches of shuffled passes over the first `size` samples."""
    shuffler = random.Random(seed)
    while True:
        rows = shuffler.sample(range(size), size)
        yield from (rows[first : first + BATCH] for first in range(0, size, BATCH))


def step_of(rows: list[int], at: float, progress: float) -> dict[str, object]:
    """Return the note of a step whose schedule is `progress` steps into its linear decay."""
    rate = RATE * max(0, 1 - progress / STEPS)
    return {"kind": "step", "at": at * BATCH_S, "rows": rows, "rate": rate, "changed": True, "random": at}


def notes_of(steps: Notes, epochs: int) -> Notes:
    """Return the notes of a script that has these steps in each of its epochs, and ends."""
    notes: Notes = [{"kind": "start"}]
    for epoch in range(epochs):
        notes += steps[epoch * len(steps) // epochs : (epoch + 1) * len(steps) // epochs]
        notes.append({"kind": "epoch", "validated": VALIDATION})
    return [{"rank": 0, **note} for note in (*notes, {"kind": "end", "weights": [0.0]})]


def made_up(
    weight: float,
    *,
    killed: bool = False,
    size: int = SIZE,
    length: float = 1,
    pace: float = 1,
    shared: bool = True,
    epochs: int = EPOCHS,
) -> Trial:
    """Return a run of two equal nodes that counts its steps truly. By default, it is right.

    weight: what a step counts toward the run's progress; 1 without the gain.
    size: the samples that it draws from. length: the part of its target that it reaches. pace: that of its schedule.
    shared: if not, each node has its own order, progress and schedule, and the run calls every second step extra.
    """
    total = epochs * SIZE // BATCH
    alone = [step_of(rows, at, at) for at, rows in enumerate(itertools.islice(batches_of(0), total))]
    count = round(length * total / weight) if shared else 2 * total
    extra = 0 if weight == 1 else count - round(length * total)
    supplies = [batches_of(1, size)] * 2 if shared else [batches_of(1), batches_of(2)]
    steps: dict[str, Notes] = {"a": [], "b": []}
    before_kill: Notes = []
    for number in range(count):
        progress = pace * number * (weight if shared else 0.5)
        if killed and number == count // 2:
            before_kill, steps["b"] = steps["b"], []
            # The samples of the steps that nobody has heard of are those that the run trains next.
            again = list(itertools.islice(supplies[1], UNTOLD))
            before_kill += [
                step_of(rows, (number - 1 + at / UNTOLD) / 2 + 0.01, progress) for at, rows in enumerate(again)
            ]
            supplies[1] = itertools.chain(again, supplies[1])
            supplies[0] = supplies[1] if shared else supplies[0]
        steps["ab"[number % 2]].append(step_of(next(supplies[number % 2]), number / 2, progress))
    nodes = {name: notes_of(own, epochs) for name, own in steps.items()}
    if killed:
        nodes["b"] = [{"rank": 0, **note} for note in ({"kind": "start"}, *before_kill)] + nodes["b"]
    return Trial(
        habits=Habits(
            joins="loader", size=SIZE, epochs=epochs, schedule="linear", event="node killed" if killed else "none"
        ),
        alone=notes_of(alone, epochs),
        nodes=nodes,
        codes=dict.fromkeys("ab", 0),
        logs=dict.fromkeys("ab", ""),
        other_seed=[],
        finished=True,
        running_means={},
        adascale=weight < 1,
        counted=Totals(count, count * BATCH, extra * BATCH),
    )


def kinds_of(trial: Trial) -> set[str]:
    """Return the kinds of the differences for which the judge fails a run."""
    return {reason.partition(":")[0] for reason in judge(trial).wrong}


def each_kind_of_run(test: Callable[..., None]) -> Callable[..., None]:
    weights = pytest.mark.parametrize("weight", [1, 0.9, 0.7, 0.6], ids=lambda weight: f"weight {weight}")
    return weights(pytest.mark.parametrize("killed", [False, True], ids=["no event", "a killed node"])(test))


@each_kind_of_run
def test_a_right_run_agrees(weight: float, killed: bool) -> None:
    assert not judge(made_up(weight, killed=killed)).wrong


@each_kind_of_run
@pytest.mark.parametrize(
    ("fault", "kind"),
    [
        pytest.param({"shared": False}, "steps", id="nothing is shared"),
        pytest.param({"size": SIZE // 2, "length": 1 / 2}, "steps", id="half of the data is never trained"),
        pytest.param({"size": SIZE // 2}, "samples", id="one half is trained in place of the other"),
        pytest.param({"size": SIZE * 3 // 4, "length": 3 / 4}, "steps", id="a quarter of the data is never trained"),
        pytest.param({"size": SIZE * 3 // 4}, "samples", id="the rest is trained in place of a quarter"),
        pytest.param({"length": 3 / 4}, "steps", id="the last epoch is left out"),
        pytest.param({"length": 5 / 4}, "steps", id="a further epoch is trained"),
        pytest.param({"pace": 1 / 2}, "rate", id="the schedule runs at half speed"),
    ],
)
def test_a_fault_is_found(fault: dict[str, float], kind: str, weight: float, killed: bool) -> None:
    assert kind in kinds_of(made_up(weight, killed=killed, **fault))


def test_a_short_run_may_save_nothing_but_must_share_its_passes() -> None:
    assert not judge(made_up(0.5, epochs=2)).wrong
    assert kinds_of(made_up(0.5, epochs=2, shared=False)) == {"steps"}


def test_a_long_run_whose_second_node_saves_nothing_is_wrong() -> None:
    assert kinds_of(made_up(0.5)) == {"steps"}


@pytest.mark.parametrize("extra", [0, 0.2, 0.4])
def test_a_count_of_extra_samples_that_does_not_explain_the_samples_is_wrong(extra: float) -> None:
    trial = made_up(0.7)
    assert "steps" in kinds_of(replace(trial, counted=replace(trial.counted, extra=extra * trial.counted.samples)))


def test_extra_samples_of_a_node_that_trains_alone_are_wrong() -> None:
    trial = made_up(0.7)
    steps = [note for notes in trial.nodes.values() for note in notes if note["kind"] == "step"]
    nodes = {"a": notes_of(steps, EPOCHS), "b": notes_of([], EPOCHS)}
    assert kinds_of(replace(trial, nodes=nodes, habits=replace(trial.habits, event="late"))) == {"steps"}


def test_a_run_without_the_gain_has_no_extra_samples() -> None:
    assert kinds_of(replace(made_up(0.7), adascale=False)) == {"steps"}


def test_a_run_with_a_target_in_samples_has_no_extra_samples() -> None:
    trial = made_up(0.7)
    assert "steps" in kinds_of(replace(trial, habits=replace(trial.habits, loop="steps")))
    assert not judge(trial).wrong


def test_only_a_killed_nodes_steps_may_go_uncounted() -> None:
    trial = made_up(1, killed=True)
    assert "steps" in kinds_of(replace(trial, habits=replace(trial.habits, event="drained")))


@pytest.mark.parametrize(
    ("shares", "found"),
    [
        ([0.5, 0.5], []),
        ([0.25, 0.25], ["gradient"]),
        ([0.25, 0.75], []),
        ([0.4, 0.6], ["gradient"]),
        ([0.25] * 4, ["division"]),
    ],
)
def test_a_divided_step_must_have_the_mean_of_its_micro_batches(shares: list[float], found: list[str]) -> None:
    trial = made_up(0.8)
    trial.alone.append({"kind": "shares", "rank": 0, "shares": [0.25] * 4})
    trial.nodes["a"].append({"kind": "shares", "rank": 0, "shares": shares})
    assert [kind for kind, _ in differences(replace(trial, habits=replace(trial.habits, divides=True)))] == found


@pytest.mark.parametrize(
    ("change", "word"),
    [
        ({}, ""),
        ({"best": 1.3}, "best.pt"),
        ({"log": []}, "log"),
        ({"history": [[2, 0, 1.5], [2, 1, 1.3]]}, "history"),
        ({"names": ["at-1-2.pt"]}, "checkpoints"),
    ],
)
def test_work_that_a_restart_has_lost_is_found(change: dict, word: str) -> None:
    start, step, entries = {"kind": "start"}, {"kind": "step", "changed": True}, [[1, 0, 0.5], [2, 1, 1.3]]
    files = {"kind": "files", "best": 0.5, "history": entries, "log": entries, "names": ["at-0-1.pt", "at-1-2.pt"]}
    found = "".join(lost_work([start, step, {"kind": "kept", "entry": entries[0]}, step, start, files | change]))
    assert word in found
    assert bool(found) == bool(word)


@pytest.mark.parametrize(
    ("joins", "own", "left", "is_right"), [("auto", 2, 2, True), ("auto", 1, 2, False), ("loader", 2, 2, False)]
)
def test_a_script_may_leave_only_its_own_epochs_under_auto(joins: str, own: int, left: int, is_right: bool) -> None:
    trial = made_up(1)
    steps = [note for note in trial.nodes["b"] if note["kind"] == "step"]
    trial.nodes["b"] = notes_of([], own)[:-1] + notes_of(steps, EPOCHS - left)
    found = kinds_of(replace(trial, habits=replace(trial.habits, joins=joins, event="drained")))
    assert ("epochs" not in found) == is_right
