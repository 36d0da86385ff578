"""A validation shows in calls without gradients that not every step has."""

from __future__ import annotations

import itertools

import pytest

from adpsgd_node.trainer.validations import Validations


@pytest.mark.parametrize(
    ("calls", "expected"),
    [([0, 0, 5, 0, 0, 5], [2, 5]), ([1, 1, 1, 6, 1, 1, 6], [0, 3, 6])],
    ids=["without a teacher", "with a teacher, whose first call cannot be told apart"],
)
def test_validations_are_found(calls: list[int], expected: list[int]) -> None:
    validations = Validations(0)
    totals = enumerate(itertools.accumulate(calls))
    assert [step for step, total in totals if calls[step] and validations.note(total, step=step)] == expected
    assert validations.count == len(expected)
