"""The record of a script's trainings keeps the run's model from any other training."""

from __future__ import annotations

import pytest

from adpsgd_node.errors import CheckpointError
from adpsgd_node.resume.training_record import TRAINING_FILE, TrainingRecord, read_record, write_record


@pytest.mark.parametrize(
    ("fields", "origin", "present_round", "why"),
    [
        ({}, "edited", "", ""),
        ({"later": ["second"]}, "first", "", ""),
        ({"later": ["second"]}, "second", "", "left out the run's training"),
        ({"later": ["first"]}, "first", "", "cannot tell"),
        ({"later": ["first"]}, "edited", "", "cannot tell"),
        ({"ended_round": "0"}, "first", "0", ""),
        ({"ended_round": "0"}, "first", "1", "another round"),
    ],
)
def test_a_stored_record_says_which_training_may_join(tmp_path, fields, origin, present_round, why) -> None:
    write_record(tmp_path, TrainingRecord(origins=["first"], **fields))
    said = read_record(tmp_path).why_not_of_run(origin, present_round)
    assert why in said if why else not said


def test_without_a_record_any_training_joins(tmp_path) -> None:
    assert not read_record(tmp_path).why_not_of_run("first", "0")


@pytest.mark.parametrize("text", ["", "[]", '{"format": 2}', '{"format": 1, "later": 3}'])
def test_a_damaged_record_is_named_with_the_remedy(tmp_path, text: str) -> None:
    (tmp_path / TRAINING_FILE).write_text(text)
    with pytest.raises(CheckpointError, match=r"training\.json.*--fresh"):
        read_record(tmp_path)


@pytest.mark.parametrize(
    ("has_ended", "begun", "origin", "stays_outside"),
    [
        (True, ["first"], "second", True),
        (True, ["first"], "dropped", False),
        (True, ["first"], "first", False),
        (True, [], "edited", False),
        (False, ["first"], "added by an edit", False),
    ],
)
def test_a_new_training_after_the_runs_ended_one_is_not_the_runs(has_ended, begun, origin, stays_outside):
    record = TrainingRecord(origins=["first"], earlier=["first", "dropped"], has_ended=has_ended)
    assert bool(record.why_not_of_run(origin, "", begun)) == stays_outside
