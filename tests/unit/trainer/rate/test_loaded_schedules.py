"""A script that begins before the step of its own checkpoint gets its loaded schedule again at that step."""

from __future__ import annotations

import pytest
import torch

from adpsgd_node.trainer.rate.loaded_schedules import LoadedSchedules

SAVED_STEP = 6


def rate_after(positions: list[int], loaded_step: int = SAVED_STEP) -> float:
    """Return the learning rate of the step at the last position, with a scheduler that is loaded at this step."""
    optimizer = torch.optim.SGD([torch.zeros(1, requires_grad=True)], lr=1.0)
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 100 - step)
    optimizer.step()
    for _ in range(loaded_step):
        scheduler.step()
    loaded = LoadedSchedules([scheduler], SAVED_STEP, [SAVED_STEP])
    for position in positions:
        loaded.before_step(position, 1)
        rate = optimizer.param_groups[0]["lr"]
        scheduler.step()
    return rate


@pytest.mark.parametrize("last", [7, 9])
def test_the_steps_up_to_the_checkpoint_do_not_count_twice(last: int) -> None:
    assert rate_after(list(range(3, last + 1))) == 100 - (last - 1)


def test_a_script_that_jumps_to_its_checkpoint_keeps_its_schedule() -> None:
    assert rate_after([1, 6, 7]) == 100 - (SAVED_STEP + 2)


def test_a_scheduler_that_the_script_has_put_at_its_own_start_is_left_alone() -> None:
    assert rate_after(list(range(3, 8)), loaded_step=2) == 100 - 6
