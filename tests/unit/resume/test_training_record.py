"""The records of a script's trainings keep each one's model from any other training."""

from __future__ import annotations

import json

import pytest

from adpsgd_node.errors import CheckpointError
from adpsgd_node.resume.training_folders import TRAINING_FILE
from adpsgd_node.resume.training_record import Evidence, TrainingRecord, identify, read_record, write_record


def training(origin: str, round_: str = "", rate: float = 1, *, has_ended: bool = False) -> Evidence:
    return Evidence(record=TrainingRecord(origins=[origin], round=round_, settings=f"lr={rate}", has_ended=has_ended))


FOLDS = {1: training("fold", "0", has_ended=True), 2: training("fold", "1")}
STAGES = {1: training("head", has_ended=True), 2: training("all")}
TRIALS = {1: training("trial", rate=1, has_ended=True), 2: training("trial", rate=2)}


@pytest.mark.parametrize(
    ("recorded", "begun", "is_edited", "number"),
    [
        pytest.param({}, training("any"), False, 1, id="no record"),
        pytest.param(FOLDS, training("fold", "0"), False, 1, id="all folds again"),
        pytest.param(FOLDS, training("fold", "1"), False, 2, id="the unfinished fold"),
        pytest.param(FOLDS, training("fold", "2"), False, 3, id="a new fold"),
        pytest.param(FOLDS, training("fold", "2"), True, 3, id="a new fold after an edit"),
        pytest.param(STAGES, training("all"), False, 2, id="a stage that is left out"),
        pytest.param(STAGES, training("third"), False, 3, id="a stage without a record"),
        pytest.param(STAGES, training("rewritten"), True, 1, id="an edited line"),
        pytest.param(STAGES, training("head", rate=5), True, 1, id="an edited rate"),
        pytest.param(TRIALS, training("trial", rate=2), False, 2, id="a known trial"),
        pytest.param(TRIALS, training("trial", rate=3), False, 3, id="a new trial"),
    ],
)
def test_the_first_training_of_a_start_is_recognized(recorded, begun, is_edited: bool, number: int) -> None:
    assert identify(begun, recorded, 1, is_edited=is_edited, has_resumed=False)[0] == number


def test_a_script_that_resumes_may_create_its_optimizer_in_another_line() -> None:
    assert identify(training("after loading"), STAGES, 1, is_edited=False, has_resumed=True)[0] == 1


def test_a_record_is_read_as_it_was_written(tmp_path) -> None:
    assert read_record(tmp_path) == TrainingRecord()
    write_record(tmp_path, FOLDS[1].record)
    assert read_record(tmp_path) == FOLDS[1].record


@pytest.mark.parametrize(("version", "more"), [(1, {}), (2, {"lead": 2})])
def test_a_record_of_an_earlier_format_opens(tmp_path, version: int, more: dict[str, int]) -> None:
    same = {"origins": ["fold"], "epoch_samples": 320, "edits": 1, **more}
    gone = {"earlier": ["fold"], "later": ["fold"], "has_ended": False, "ended_round": "0"}
    (tmp_path / TRAINING_FILE).write_text(json.dumps({"format": version, **same, **gone}))
    assert read_record(tmp_path) == TrainingRecord(round="0", has_ended=True, **same)


@pytest.mark.parametrize("text", ["", "[]", '{"format": 3}', '{"format": 4}', '{"format": 1, "later": 3}'])
def test_a_damaged_record_is_named_with_the_remedy(tmp_path, text: str) -> None:
    (tmp_path / TRAINING_FILE).write_text(text)
    with pytest.raises(CheckpointError, match=r"training\.json.*--fresh"):
        read_record(tmp_path)
