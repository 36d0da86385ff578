"""A node that leaves gives its trainer the time that the later stages do not need, and none that would be in vain."""

from __future__ import annotations

import math

import pytest

from adpsgd_node.core.ending.leaving import LeavingTimes, enough_s, own_total_s, plan_leaving, plan_longer

QUICK = {"exchange_s": 0.1, "checkpoint_s": 0.2}


def test_with_nothing_measured_each_stage_has_its_fixed_part() -> None:
    plan = plan_leaving(100.0, LeavingTimes())
    assert (plan.trainer_s, plan.reconcile_s, plan.exchange_s, plan.checkpoint_s) == (35.0, 50.0, 70.0, 95.0)
    assert (plan.step_s, plan.state_s) == pytest.approx((14.0, 20.0))


def test_what_quick_exchanges_and_checkpoints_leave_over_is_for_the_trainer() -> None:
    plan = plan_leaving(30.0, LeavingTimes(step_s=6.0, longest_s=6.5, **QUICK))
    assert plan.trainer_s > 20.0
    assert plan.step_s >= 6.5, "a whole step of 6 s"
    assert plan.trainer_s < plan.reconcile_s < plan.exchange_s < plan.checkpoint_s < 30.0


def test_what_the_later_stages_need_is_kept_for_them() -> None:
    plan = plan_leaving(60.0, LeavingTimes(step_s=1.0, longest_s=1.0, exchange_s=2.0, checkpoint_s=5.0))
    assert plan.checkpoint_s - plan.exchange_s >= 2 * 5.0
    assert plan.exchange_s - plan.reconcile_s >= 2 * 2.0


@pytest.mark.parametrize("checkpoint_s", [0.1, 5.0, 50.0, 5000.0, math.nan])
@pytest.mark.parametrize("exchange_s", [0.0, 3.0, 500.0, math.nan])
@pytest.mark.parametrize("total_s", [1.0, 30.0, 3600.0])
def test_no_stage_ever_has_less_than_its_fixed_part_leaves_it(
    total_s: float, exchange_s: float, checkpoint_s: float
) -> None:
    least = plan_leaving(total_s, LeavingTimes())
    plan = plan_leaving(total_s, LeavingTimes(exchange_s=exchange_s, checkpoint_s=checkpoint_s))
    assert plan.trainer_s >= least.trainer_s
    assert 0 < plan.step_s <= plan.state_s < plan.trainer_s <= plan.reconcile_s <= plan.exchange_s <= plan.checkpoint_s
    assert plan.checkpoint_s < plan.kill_s < total_s
    assert least.trainer_s < plan.tidy_s < plan.kill_s, "what follows the loop has time beside the later stages"


def test_a_step_that_would_end_too_late_is_not_waited_for() -> None:
    assert plan_leaving(30.0, LeavingTimes(step_s=45.0, longest_s=46.0, **QUICK)).step_s == pytest.approx(4.2)
    soon = plan_leaving(30.0, LeavingTimes(step_s=45.0, longest_s=46.0, step_age_s=35.0, **QUICK))
    assert soon.step_s > 10.0, "this one ends in time"


def test_a_state_that_takes_too_long_to_write_is_not_waited_for() -> None:
    times = LeavingTimes(step_s=6.0, longest_s=6.0, state_s=25.0, **QUICK)
    assert plan_leaving(30.0, times).step_s == pytest.approx(4.2)
    assert plan_leaving(90.0, times).step_s >= 6.0


def test_a_script_that_hangs_is_not_waited_for_and_one_that_pauses_is() -> None:
    def wait_s(longest_s: float) -> float:
        return plan_leaving(30.0, LeavingTimes(step_s=0.1, longest_s=longest_s, step_age_s=12.0, **QUICK)).step_s

    assert wait_s(0.2) == pytest.approx(4.2)
    assert wait_s(10.0) == pytest.approx(8.0), "an evaluation, as there was one before"
    assert wait_s(math.inf) > 15.0, "it has said what it does"


def test_a_step_that_can_be_interrupted_is_waited_for_only_if_it_ends_in_time() -> None:
    def wait_s(step_s: float) -> float:
        times = LeavingTimes(step_s=step_s, longest_s=step_s, state_s=1.0, interruptible=True, **QUICK)
        return plan_leaving(30.0, times).step_s

    assert wait_s(45.0) == 0.0
    assert wait_s(6.0) >= 6.0
    late = plan_leaving(30.0, LeavingTimes(step_s=12.0, longest_s=500.0, state_s=1.0, interruptible=True, **QUICK))
    assert late.state_s - late.step_s >= 2 * 1.0 + 1.0, "if it does not, there is time to interrupt it and to write"


@pytest.mark.parametrize(("step_s", "state_s"), [(45.0, 0.1), (6.0, 40.0), (300.0, 100.0), (5.0, math.nan)])
def test_the_time_that_is_proposed_is_enough_and_not_far_more(step_s: float, state_s: float) -> None:
    times = LeavingTimes(step_s=step_s, longest_s=step_s, state_s=state_s, **QUICK)
    proposed_s = enough_s(30.0, times)
    plan = plan_leaving(proposed_s, times)
    assert proposed_s > 30.0
    assert plan.step_s >= step_s
    assert plan.state_s >= step_s + (0.0 if math.isnan(state_s) else state_s)
    assert proposed_s <= 40.0 + 3 * (step_s + (0.0 if math.isnan(state_s) else state_s))


def test_no_endless_time_is_proposed() -> None:
    assert enough_s(30.0, LeavingTimes(step_s=1e9)) == 86400.0


def test_a_large_model_gets_more_time_for_its_checkpoint_but_not_for_exchanges() -> None:
    assert own_total_s(LeavingTimes()) == own_total_s(LeavingTimes(state_s=1.0, **QUICK)) == 30.0
    large = LeavingTimes(state_s=20.0, checkpoint_s=30.0)
    plan = plan_longer(own_total_s(large), 30.0, large)
    assert plan.exchange_s < 30.0 < large.state_s + large.checkpoint_s < plan.checkpoint_s
