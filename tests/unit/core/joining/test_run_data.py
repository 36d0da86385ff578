"""A script whose data differs from the run's is refused, whichever way its node comes by the model."""

from __future__ import annotations

import contextlib

import pytest

from adpsgd_node.core.assignment.data_sums import NO_SUMS, DataSums
from adpsgd_node.core.joining.run_data import RunData
from adpsgd_node.errors import DataMismatchError

CAT, DOG = DataSums(values=(1.0, 0.0), size=10), DataSums(values=(2.0, 0.0), size=10)


def node(own: DataSums, *, is_allowed: bool = False) -> RunData:
    data = RunData()
    data.script_joins(own, is_allowed=is_allowed)
    return data


def test_the_node_that_starts_the_run_fixes_its_data() -> None:
    first = node(CAT)
    first.continues_own_model(NO_SUMS)
    node(CAT).meet("a", first.of_run)
    with pytest.raises(DataMismatchError, match=r"which a trains.*another label.*os\.listdir.*--allow-other-data"):
        node(DOG).meet("a", first.of_run)


def test_a_node_that_cannot_read_its_data_trains_and_passes_the_runs_sums_on() -> None:
    second = node(NO_SUMS)
    second.meet("a", CAT)
    second.meet("c", NO_SUMS)
    second.took_model_of_peer()
    assert second.of_run == CAT


def test_a_node_that_was_never_compared_refuses_no_other() -> None:
    second = node(DOG)
    second.meet("a", NO_SUMS)
    second.took_model_of_peer()
    assert second.of_run == NO_SUMS


def test_a_restarted_script_is_compared_with_what_its_model_was_trained_on() -> None:
    with pytest.raises(DataMismatchError, match="trained so far: it has 7 samples instead of 10"):
        node(DataSums(values=DOG.values, size=7)).continues_own_model(CAT)


def test_a_node_that_is_allowed_other_data_trains_and_refuses_no_other() -> None:
    joining, restarted = node(DOG, is_allowed=True), node(DOG, is_allowed=True)
    joining.meet("a", CAT)
    joining.took_model_of_peer()
    restarted.continues_own_model(CAT)
    assert joining.of_run == restarted.of_run == NO_SUMS


def test_data_that_varies_between_epochs_refuses_no_node() -> None:
    first = node(CAT)
    first.continues_own_model(NO_SUMS)
    assert [first.note_variation(), first.note_variation()] == [True, False]
    second = node(DOG)
    second.meet("a", first.of_run)
    second.took_model_of_peer()
    assert second.of_run.varies


@pytest.mark.parametrize("resumed", [False, True])
def test_a_script_that_resumes_in_a_later_epoch_may_have_other_inputs_but_not_other_labels(resumed: bool) -> None:
    of_run = DataSums(values=(1.0, 0.01, 2.0, 0.01), size=10)
    scaled = node(DataSums(values=(0.9, 0.01, 1.8, 0.01), size=10, resumed=resumed))
    with contextlib.nullcontext() if resumed else pytest.raises(DataMismatchError):
        scaled.meet("a", of_run)
    with pytest.raises(DataMismatchError):
        node(DataSums(values=DOG.values, size=10, resumed=resumed)).meet("a", CAT)
