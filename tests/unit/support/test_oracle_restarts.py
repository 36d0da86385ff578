"""The oracle passes a made-up restart that is right, and fails each that loses training, setup or files."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import pytest
from oracle.restarts.judge import judge
from oracle.restarts.pieces import CHANGES, OUTPUTS, SCHEDULERS
from oracle.restarts.plan import EPOCHS, WAYS, Plan, Stop, draw_plan
from oracle.restarts.script import files
from oracle.restarts.trial import Desk, Trial
from oracle.spelling import SCRIPT
from oracle.trial import Notes

PLAN = Plan(stops=(Stop("stopped", 5),), outputs=("each", "appended", "rotated", "best"))
STOP, TOTAL = 5 * PLAN.steps + 3, EPOCHS * PLAN.steps
START, END = {"point": "start", "epoch": -1}, {"point": "end", "epoch": EPOCHS}


def ending(epoch: int) -> Notes:
    writes = [{"point": "wrote", "epoch": epoch, "output": output} for output in PLAN.outputs]
    return [{"point": "pass ends", "epoch": epoch}, *writes]


def training(first: int, end: int, *, dropout: float = 0.1) -> Notes:
    """Return the notes of these steps. Model and optimizer are known by the number of their steps."""
    notes: Notes = []
    for step in range(first, end):
        before, after = ({"weight": count, "momentum": count} for count in (step, step + 1))
        epoch, setup = step // PLAN.steps, {"lr": 0.5 ** (step // PLAN.steps), "dropout": dropout}
        notes.append({"point": "step", "epoch": epoch, "setup": setup, "before": before, "after": after})
        notes += ending(epoch) * ((step + 1) % PLAN.steps == 0)
    return notes


def restarted(second: Notes, how: str = "stopped", log: str = "it replays them, as it has a hook") -> Trial:
    """Return a trial whose second start has these notes, and whose files are those of each epoch's first ending."""
    notes = [START, *training(0, STOP), {"point": how, "epoch": -1}, START, *second, END]
    notes = [note | {"stamp": stamp} for stamp, note in enumerate([*notes, {"point": "exit", "epoch": EPOCHS}])]
    stamps = {note["epoch"]: note["stamp"] for note in reversed(notes) if note["point"] == "pass ends"}
    entries = sorted(map(list, stamps.items()))
    desk = {f"each-{entry[0]}.pt": [entry] for entry in entries} | {"appended.log": entries, "best.pt": entries[-1:]}
    notes[-1]["files"] = desk | {f"rotated-{entry[0]}.pt": [entry] for entry in entries[-2:]}
    return Trial(PLAN, training(0, TOTAL), {"a": notes}, {"a": log})


def kinds_of(trial: Trial) -> set[str]:
    return {reason.partition(":")[0] for reason in judge(trial).wrong}


def test_a_script_may_leave_its_trained_epochs_or_replay_them_with_a_reason() -> None:
    assert not kinds_of(restarted(training(STOP, TOTAL), log=""))
    assert not kinds_of(restarted(ending(0) + training(STOP, TOTAL)))
    assert kinds_of(restarted(ending(0) + training(STOP, TOTAL), log="")) == {"replay"}


@pytest.mark.parametrize(
    ("second", "kind"),
    [
        pytest.param(training(STOP, TOTAL - 1), "epochs", id="a step is missing"),
        pytest.param(training(STOP - 1, TOTAL), "model", id="an older model"),
        pytest.param(training(STOP + 1, TOTAL), "model", id="an unknown model"),
        pytest.param(training(STOP, TOTAL, dropout=0.2), "setup", id="another dropout"),
    ],
)
def test_other_training_is_found(second: Notes, kind: str) -> None:
    assert kinds_of(restarted(second)) == {kind}


def test_a_stop_must_keep_the_optimizers_state() -> None:
    second = training(STOP, TOTAL)
    second[0]["before"]["momentum"] = 0
    assert kinds_of(restarted(second)) == {"optimizer"}


def test_a_kill_may_cost_only_the_steps_after_the_scripts_own_checkpoint() -> None:
    trial = restarted(training(0, TOTAL), "node killed")
    resumed = {"point": "resumed", "epoch": -1, "entry": trial.nodes["a"][-1]["files"]["each-4.pt"][0]}
    assert not kinds_of(trial)
    assert kinds_of(restarted([resumed, *training(0, TOTAL)], "node killed")) == {"model"}


@pytest.mark.parametrize(("workers", "kinds"), [(1, set()), (2, {"epochs"})])
def test_two_nodes_must_train_each_epoch_once(workers: int, kinds: set[str]) -> None:
    trial, plan = restarted(training(STOP, TOTAL)), replace(PLAN, nodes=2, options=("--no-adascale",))
    steps = [note for note in trial.nodes["a"] if note["point"] == "step"] * (workers * plan.steps // PLAN.steps - 1)
    nodes = trial.nodes | {"b": [*steps, END | {"stamp": 0}]}
    assert kinds_of(Trial(plan, trial.alone, nodes, dict.fromkeys("ab", ""))) == kinds


@pytest.mark.parametrize(
    "damage",
    [
        pytest.param(lambda desk, _: desk.pop("each-1.pt"), id="a file is lost"),
        pytest.param(lambda desk, _: desk["appended.log"].pop(1), id="an entry is lost"),
        pytest.param(lambda desk, _: desk.pop("rotated-6.pt"), id="a checkpoint is rotated too early"),
        pytest.param(lambda desk, _: desk.update({"rotated-1.pt": desk["each-1.pt"]}), id="an old one is back"),
        pytest.param(lambda desk, _: desk.update({"best.pt": desk["each-1.pt"]}), id="a worse model is the best"),
        pytest.param(lambda desk, false: desk.update({"each-0.pt": [false]}), id="the replay's file stays"),
        pytest.param(lambda desk, false: desk["appended.log"].append(false), id="the replay's entry stays"),
    ],
)
def test_damage_to_files_is_found(damage: Callable[[Desk, list[int]], object]) -> None:
    trial = restarted(ending(0) + training(STOP, TOTAL))
    notes = trial.nodes["a"]
    damage(notes[-1]["files"], [0, max(n["stamp"] for n in notes if (n["point"], n["epoch"]) == ("pass ends", 0))])
    assert kinds_of(trial) == {"files"}


def test_two_hundred_seeds_have_each_change_output_and_kind_of_stop() -> None:
    plans = [draw_plan(seed) for seed in range(200)]
    assert {name for plan in plans for name, _ in plan.after_pass} == set(CHANGES)
    assert {name for plan in plans for name in plan.outputs} == set(OUTPUTS)
    assert {plan.schedule for plan in plans} == {"", *SCHEDULERS}
    stops = {
        (stop.how, plan.nodes, stop.epoch is None, "--replay-epochs" in plan.options)
        for plan in plans
        for stop in plan.stops
    }
    assert len(stops) == len(set(WAYS)) * 2**3
    for plan in plans[: len(CHANGES)]:
        compile(files(plan)[SCRIPT], SCRIPT, "exec")
