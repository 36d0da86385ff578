"""A use of the model after most steps gets no agreement, and a validation does."""

import pytest

from adpsgd_node.trainer.agreement.routine_uses import RoutineUses


def routine_steps(interval, uses_in_a_step=1):
    uses = RoutineUses()
    steps = range(interval, 40 * interval, interval)
    return [step for step in steps if any(uses.is_routine("line", step) for _ in range(uses_in_a_step))]


def test_a_use_after_each_step_is_always_routine():
    assert routine_steps(1) == list(range(1, 40))


@pytest.mark.parametrize("interval", [3, 4, 40, 100_000])
def test_a_validation_is_never_routine_however_many_batches_it_has(interval):
    assert routine_steps(interval, uses_in_a_step=5) == []


def test_a_routine_use_does_not_hide_a_validation_in_the_same_step():
    uses = RoutineUses()
    assert all(uses.is_routine("average", step) for step in range(1, 11))
    assert not uses.is_routine("validation", 10)


def test_a_script_that_begins_in_the_middle_of_a_run_may_validate_after_its_first_step():
    assert not RoutineUses().is_routine("validation", 1, may_validate=True)
