"""A script's waits stay within their limit, and nodes that cannot afford each round choose the same ones."""

import pytest

from adpsgd_node.core.agreement.budget import FREE_S, SHARE, Spacing, WaitBudget


def tries(budget, passes, pass_s, cost_s):
    tried = []
    for _ in range(passes):
        budget.trained(pass_s)
        tried.append(budget.allow(cost_s) is not None)
        if tried[-1]:
            budget.spent(cost_s, cost_s)
    return tried


@pytest.mark.parametrize("pass_s", [0.1, 10.0, 3600.0])
def test_waits_that_all_reach_their_limit_stay_within_the_budget(pass_s):
    budget, waited_s = WaitBudget(), 0.0
    for passes in range(1, 100):
        budget.trained(pass_s)
        if allowance := budget.allow(0.001):
            budget.spent(allowance.limit_s)
            waited_s += allowance.limit_s
        assert waited_s <= FREE_S + SHARE * pass_s * passes
    assert waited_s > FREE_S / 2


def test_one_wait_leaves_enough_for_the_next_round():
    budget = WaitBudget()
    budget.spent(budget.allow(0.1).patience_s)
    assert all(tries(budget, 50, 3.0, 0.1))


@pytest.mark.parametrize(("cost_s", "does_try"), [(0.4, True), (1.0, False)])
def test_a_node_tries_in_all_epochs_or_in_none(cost_s, does_try):
    assert tries(WaitBudget(), 200, 10.0, cost_s) == [does_try] * 200


def test_a_short_run_may_use_its_free_seconds():
    assert WaitBudget().allow(1.0, rounds_left=3)
    assert not WaitBudget().allow(1.0, rounds_left=30)


def test_a_node_tries_again_once_its_link_is_fast():
    budget = WaitBudget()
    assert not any(tries(budget, 5, 10.0, 2.0))
    assert all(tries(budget, 5, 10.0, 0.1))


@pytest.mark.parametrize(("busy_passes", "goes_on"), [(6, True), (40, False)])
def test_a_busy_machine_ends_the_agreements_only_once_the_credit_is_used_up(busy_passes, goes_on):
    budget, tried = WaitBudget(), []
    for passes in range(40):
        budget.trained(5.0)
        tried.append(budget.allow(0.001) is not None)
        if tried[-1]:
            cost_s = 0.6 if passes < busy_passes else 0.02
            budget.spent(cost_s, cost_s)
    assert all(tried) == goes_on
    assert budget.credit_s >= 0


def chosen(widened, interval):
    spacing = Spacing()
    spacing.chooses(interval)
    for _ in range(widened):
        spacing.widen()
    return {position for position in range(2 * interval, 200 * interval, interval) if spacing.chooses(position)}


@pytest.mark.parametrize("interval", [1, 96, 1280, 50_000])
def test_a_more_sparing_node_tries_only_where_the_others_do(interval):
    each, some, few = (chosen(widened, interval) for widened in range(3))
    assert len(each) == 198
    assert each > some > few > set()


def test_a_node_returns_to_each_round_unless_its_bytes_forbid_that():
    for for_good in (False, True):
        spacing = Spacing()
        spacing.chooses(96)
        spacing.widen(for_good=for_good)
        spacing.narrow()
        assert bool(spacing.level) == for_good
