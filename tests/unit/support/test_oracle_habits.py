"""The restart oracle fails a made-up trial whose node mistakes a loop or a loader, or loses a best model."""

from __future__ import annotations

import pytest
from oracle.restarts.habits import KEEPERS, NOISES, OUTER_LOOPS, RESUMES, SUMS
from oracle.restarts.keeping import wrong_kept_model
from oracle.restarts.later_folds import of_first_fold, wrong_later_folds
from oracle.restarts.plan import EPOCHS, Plan, draw_with_habits
from oracle.restarts.script import files
from oracle.restarts.trial import Note, Trial
from oracle.restarts.understanding import wrong_understanding
from oracle.spelling import SCRIPT
from oracle.trial import Notes

START = {"point": "start", "epoch": -1}
STOP = {"point": "stopped", "epoch": -1}


def stamped(notes: Notes) -> Notes:
    return [note | {"stamp": stamp} for stamp, note in enumerate(notes)]


def test_two_hundred_seeds_have_each_spelling_of_each_habit() -> None:
    plans = [draw_with_habits(seed) for seed in range(200)]
    spellings = {"outer_loop": OUTER_LOOPS, "noise": NOISES, "validation": SUMS, "keeper": KEEPERS, "by_steps": RESUMES}
    for habit, names in spellings.items():
        assert {getattr(plan, habit) for plan in plans} == {"", *names}
    assert any(stop.fold for plan in plans for stop in plan.stops)
    for plan in plans:
        assert plan.has_habits
        compile(files(plan)[SCRIPT], SCRIPT, "exec")


# What the node has understood


def summary(plan: Plan, *, samples: int = 0, header: str = "for epoch in", target: str = "8 epochs") -> str:
    lines = files(plan)[SCRIPT].splitlines()
    line = next(number for number, text in enumerate(lines, 1) if header in text)
    return (
        f"[a]   data:    loader (DataLoader), with {samples or 4 * plan.steps} samples in an epoch\n"
        f"[a]   loop:    over epochs, at {SCRIPT}:{line}\n"
        f"[a]   target:  {target}\n"
    )


def misunderstood(plan: Plan, log: str, **nodes: Notes) -> set[str]:
    trial = Trial(plan, [], {name: stamped(notes) for name, notes in {"a": [], **nodes}.items()}, {"a": log})
    return {fault.partition(":")[0] for fault in wrong_understanding(trial)}


@pytest.mark.parametrize(
    "mistake", [{"samples": 12}, {"header": "for fold in"}, {"target": "5 epochs"}, {"target": "not yet known"}]
)
def test_each_start_must_show_the_scripts_own_data_loop_and_target(mistake: dict[str, str]) -> None:
    plan = Plan(outer_loop="folds")
    assert not misunderstood(plan, summary(plan) * 2)
    assert misunderstood(plan, summary(plan) + summary(plan, **mistake)) == {"summary"}


def test_stages_may_have_no_target_but_not_that_of_one_stage() -> None:
    plan = Plan(outer_loop="stages")
    assert not misunderstood(plan, summary(plan, target="not yet known"))
    assert misunderstood(plan, summary(plan, target="4 epochs")) == {"summary"}
    assert misunderstood(plan, "") == {"summary"}


@pytest.mark.parametrize(("samples", "kinds"), [(256, set()), (160, {"target"}), (0, {"target"})])
def test_a_loop_over_phases_must_give_the_run_its_target_in_the_end(samples: int, kinds: set[str]) -> None:
    plan = Plan(outer_loop="phases")
    assert misunderstood(plan, summary(plan, target="not yet known"), a=[{"point": "exit", "target": samples}]) == kinds


@pytest.mark.parametrize(("numbers", "kinds"), [([3, 4, 0, 1], set()), ([0, 2, 4], {"noise"})])
def test_a_node_must_not_share_the_noise(numbers: list[int], kinds: set[str]) -> None:
    plan = Plan(noise="an object")
    steps = [{"point": "step", "epoch": 0, "noise": number} for number in numbers]
    assert misunderstood(plan, summary(plan), a=steps) == kinds


@pytest.mark.parametrize(("first_of_b", "kinds"), [(48, set()), (0, {"rows"})])
def test_two_nodes_must_not_train_the_same_rows(first_of_b: int, kinds: set[str]) -> None:
    def steps(first: int) -> Notes:
        return [{"point": "step", "rows": range(row, row + 4)} for row in range(first, first + 48, 4)] * EPOCHS

    plan = Plan(nodes=2, options=("--no-adascale",))
    assert misunderstood(plan, summary(plan), a=steps(0), b=steps(first_of_b)) == kinds


# Later folds


def fold(number: int, first: int = 0, end: int | None = None, model: int = 0) -> Notes:
    """Return the steps of a fold. A model is known by the number of its steps, plus 1,000 for each earlier fold."""
    steps, base = Plan().steps, model or 1000 * number

    def step(made: int) -> Note:
        models = {"before": {"weight": base + made}, "after": {"weight": base + made + 1}}
        return {"point": "step", "epoch": made // steps, "setup": {"lr": 1}, "fold": number, **models}

    return list(map(step, range(first, end or EPOCHS * steps)))


def stopped_in_second_fold(second: Notes) -> Trial:
    notes = [START, *fold(0), *fold(1, end=5), STOP, START, *second]
    return Trial(Plan(outer_loop="folds"), fold(0) + fold(1), {"a": stamped(notes)}, {"a": ""})


def test_a_later_fold_goes_on_where_it_was_stopped() -> None:
    trial = stopped_in_second_fold(fold(1, first=5))
    assert not list(wrong_later_folds(trial))
    assert of_first_fold(trial).nodes["a"] == stamped([START, *fold(0)])


@pytest.mark.parametrize(
    ("second", "words"),
    [(fold(1, first=5, model=7), "no step has led to"), (fold(1), "model of step 0"), (fold(1, 5, 9), "has had")],
    ids=["another fold's model", "from the start", "too few steps"],
)
def test_a_later_fold_that_differs_from_plain_python_is_found(second: Notes, words: str) -> None:
    (fault,) = wrong_later_folds(stopped_in_second_fold(second))
    assert words in fault


# A best model in a place of its own

WARNING = "the script's best model may be one from before its restart"


def kept_after_restart(epoch: int | None, log: str, keeper: str = "a dated folder") -> list[str]:
    """Return the faults of a script that ends with this epoch's model. Its best epoch is 1, and after the stop 2."""

    def epochs(*numbers: int) -> Notes:
        points = ("step", "pass ends", "wrote")
        return [{"point": point, "epoch": number, "output": "kept"} for number in numbers for point in points]

    end = {"point": "kept", "epoch": EPOCHS, "entry": None if epoch is None else [epoch, 0]}
    plan = Plan(keeper=keeper, scores=(4, 1, 2, 3))
    return list(wrong_kept_model(plan, stamped([START, *epochs(0, 1), STOP, START, *epochs(2, 3), end]), log))


def test_a_script_ends_with_its_best_model_or_with_a_warning() -> None:
    assert not kept_after_restart(1, "")
    assert not kept_after_restart(2, WARNING, keeper="a copy of the module")
    assert not kept_after_restart(2, f"{WARNING}: it is in runs/0/model.pt")


@pytest.mark.parametrize(
    ("epoch", "log", "words"),
    [(None, WARNING, "untrained"), (2, "", "is lost"), (2, WARNING, "earlier folder"), (3, WARNING, "better epochs")],
)
def test_a_lost_best_model_is_found(epoch: int | None, log: str, words: str) -> None:
    (fault,) = kept_after_restart(epoch, log)
    assert words in fault
