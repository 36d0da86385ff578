"""The oracle's judge accepts a warning or an error only for the habit that it names."""

from __future__ import annotations

import hashlib
import re
from dataclasses import replace

import pytest
from oracle.drawing import KINDS, draw, draw_0_3
from oracle.habits import Habits
from oracle.judge import judge
from oracle.script import BATCH, VALIDATION, source
from oracle.trial import Notes, Trial

SIZE, EPOCHS = 160, 3
SCRIPTS_OF_0_3 = "2435000c223ed462b70f1a497e705cf9b2521deef4e1f5936a05e0064ae83b67"
"""Digest of the first 300 scripts and their habits, as commit 2b954a5e has generated them."""


def notes_of(part: int, parts: int, *, epochs: int = EPOCHS, rate: float = 0.01) -> Notes:
    """Return the notes of a script that trains one of so many equal parts of each epoch."""
    notes: Notes = [{"kind": "start"}]
    for epoch in range(epochs):
        for first in range(part * BATCH, SIZE, parts * BATCH):
            at = epoch * SIZE + first
            rows = list(range(first, first + BATCH))
            notes.append({"kind": "step", "at": at, "rows": rows, "rate": rate, "changed": True, "random": at})
        notes.append({"kind": "epoch", "validated": VALIDATION})
    return [{"rank": 0, **note} for note in (*notes, {"kind": "end", "weights": [0.0]})]


def trial_of(log: str = "", *, epochs: int = EPOCHS, rate: float = 0.01, code: int = 0, **habits: object) -> Trial:
    return Trial(
        habits=Habits(size=SIZE, epochs=EPOCHS, **{"joins": "loader"} | habits),
        alone=notes_of(0, 1),
        nodes={name: notes_of(part, 2, epochs=epochs, rate=rate) for part, name in enumerate("ab")},
        codes=dict.fromkeys("ab", code),
        logs=dict.fromkeys("ab", log),
        other_seed=[],
        finished=code == 0,
        running_means={},
        adascale=False,
        counted=None,
    )


def test_nodes_that_share_the_steps_of_one_machine_agree() -> None:
    assert judge(trial_of()).outcome == "agree"


@pytest.mark.parametrize(
    ("ends", "log", "outcome"),
    [
        ("count", "RuntimeWarning: give the nodes --steps 60", "warned"),
        ("count", "RuntimeWarning: the learning rate has been 0 for 20 steps", "wrong"),
        ("count", "", "wrong"),
        ("--steps", "RuntimeWarning: give the nodes --steps 60", "wrong"),
    ],
)
def test_a_warning_counts_only_if_it_is_allowed_and_names_the_habit(ends: str, log: str, outcome: str) -> None:
    assert judge(trial_of(log, rate=0.0, ends=ends)).outcome == outcome


def test_an_unchanged_script_must_make_all_steps_of_one_machine_and_no_warning_excuses_it() -> None:
    trial = trial_of("RuntimeWarning: give the nodes --steps 60", joins="auto", ends="count")
    assert "own steps: a has made 30, one machine 60" in judge(trial).wrong


def test_a_warning_of_a_habit_that_the_script_does_not_have_is_wrong() -> None:
    assert judge(trial_of("12:00 WARNING a from-script: the learning rate has been 0")).outcome == "wrong"
    assert judge(trial_of("12:00 INFO a from-script: the script skips epoch 0")).outcome == "agree"
    assert judge(trial_of("RuntimeWarning: the script divides by len(loader)")).outcome == "wrong"
    assert judge(trial_of("12:00 WARNING a compare: the script's learning rates differ")).outcome == "wrong"


def test_only_a_script_that_averages_a_part_of_its_copy_may_be_told_that_the_average_lags() -> None:
    log = "12:00 WARNING a from-script: the moving average of the weights in `ema` may lag behind the run"
    assert judge(trial_of(log, second="ema")).outcome == "agree"
    assert judge(trial_of(log, second="ema", rate=0.0)).outcome == "wrong"
    assert judge(trial_of(log)).outcome == "wrong"


@pytest.mark.parametrize(
    ("wrapper", "error", "epochs", "outcome"),
    [
        ("own iterator", "ConfigError: Resumable has its own __iter__", 0, "refused"),
        ("own iterator", "ConfigError: Resumable has its own __iter__", EPOCHS, "wrong"),
        ("own iterator", "ConfigError: no backward pass came before", 0, "wrong"),
        ("", "ConfigError: Resumable has its own __iter__", 0, "wrong"),
    ],
)
def test_a_refusal_must_name_the_habit_and_come_at_once(wrapper: str, error: str, epochs: int, outcome: str) -> None:
    assert judge(trial_of(error, epochs=epochs, code=1, wrapper=wrapper)).outcome == outcome


@pytest.mark.parametrize(
    ("spelling", "warns", "outcome"),
    [("stages", True, "warned"), ("stages", False, "wrong"), ("generator", True, "wrong")],
)
def test_a_last_file_may_lack_the_runs_model_only_in_stages_and_with_a_warning(spelling, warns, outcome) -> None:
    log = "12:00 WARNING a from-script: a.pt was written before the nodes agreed" * warns
    trial = trial_of(log, resumes=True, target=False, spelling=(spelling,))
    trial.nodes["a"].append({"rank": 0, "kind": "last file", "weights": [1.0]})
    assert judge(trial).outcome == outcome


def test_a_refusal_of_early_stopping_must_leave_the_run_open() -> None:
    trial = trial_of("ConfigError: early stopping has ended the loop", epochs=1, code=1, ends="early", event="drained")
    assert judge(trial).outcome == "refused"
    assert judge(replace(trial, finished=True)).outcome == "wrong"


def test_the_scripts_of_version_0_3_stay_as_they_were() -> None:
    text = "".join(source(habits) + source(habits, alone=True) + str(habits) for habits in map(draw_0_3, range(300)))
    # Only the way to open the oracle's own notes may differ.
    text = re.sub(r"# A node does not see .*\nnotes = .*", 'notes = open(f"{folder}/{name}.jsonl", "a")', text)
    assert hashlib.sha256(text.encode()).hexdigest() == SCRIPTS_OF_0_3


def test_the_scripts_of_each_kind_are_valid_python() -> None:
    for seed in range(5 * len(KINDS)):
        compile(source(draw(seed)), f"seed {seed}", "exec")
