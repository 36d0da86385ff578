"""A branch that has not run keeps no step whole. When it runs, one step may be inexact, unless it keeps running."""

from __future__ import annotations

import re

import pytest

from adpsgd_node.auto.micro_batches import dividing, hooks
from adpsgd_node.auto.micro_batches.rare_branches import BRANCHES, SPAN_STEPS, Branch, RareBranches
from support.accumulating_script import accumulating_scripts

pytestmark = pytest.mark.extended

accumulating = pytest.fixture(accumulating_scripts)

WHOLE, DIVIDED = [1 / 8] * 8, [1 / 2] * 2
LOOPS = {
    "gate": """
        done, bad = [], BAD
        for i, rows in enumerate(loader):
            loss = loss_of(rows)
            if bad.pop(len(done), False):
                optimizer.zero_grad()
                continue
            (loss / n).backward()
            if (i + 1) % n == 0:
                optimizer.step()
                done.append(None)
        """,
    "helper": """
        def learn(is_bad):
            if is_bad:
                optimizer.zero_grad()
                return
            (loss_of() / n).backward()
        done, bad = [], BAD
        for _ in range(20):
            for _ in range(n):
                learn(bad.pop(len(done), False))
            optimizer.step()
            done.append(None)
        """,
}


def with_bad_batches(accumulating, loop: str, steps: range | list[int]) -> None:
    """Run a loop in which the first micro-batch of these steps is bad."""
    source = LOOPS[loop].replace("BAD", repr(dict.fromkeys(steps, True)))
    accumulating.run(source, parts=[2], samples=240 * (loop == "gate"), others=1)


@pytest.mark.parametrize("loop", LOOPS)
def test_a_branch_that_runs_once_is_followed_by_one_whole_step(accumulating, loop: str) -> None:
    with_bad_batches(accumulating, loop, [4])
    assert not accumulating.said
    assert accumulating.steps[:4] == [WHOLE] + [DIVIDED] * 3
    assert accumulating.steps[5:12] == [WHOLE] + [DIVIDED] * 6


@pytest.mark.parametrize("loop", LOOPS)
def test_steps_are_whole_right_after_the_first_run_of_a_branch_that_keeps_running(accumulating, loop: str) -> None:
    with_bad_batches(accumulating, loop, range(4, 8))
    assert accumulating.steps[1:4] == [DIVIDED] * 3
    assert {weight for step in accumulating.steps[5:] for weight in step} == {1 / 8}
    (said,) = accumulating.said
    assert re.search(r"`if .*bad.*:` \(train.py:\d\) has a branch that keeps running, and `optimizer.zero_grad", said)


def test_steps_are_whole_after_the_third_run_of_a_branch(accumulating) -> None:
    with_bad_batches(accumulating, "gate", [2, 5, 8])
    assert [len(step) for step in accumulating.steps[:12]] == [8, 2, 2, 8, 2, 2, 8, 2, 2, 8, 8, 8]
    assert ["keeps running" in said for said in accumulating.said] == [True]


def test_a_branch_stays_rare_if_its_runs_are_far_apart(monkeypatch) -> None:
    monkeypatch.setitem(BRANCHES, "guard", Branch(file="train.py", line=7, other="no guard"))
    branches = RareBranches()
    assert not any(branches.count_runs(["guard"], step) for step in range(0, 1001, SPAN_STEPS // 2))
    assert branches.count_runs(["guard"], 1010) is BRANCHES["guard"]


def test_a_branch_that_has_run_before_the_first_step_keeps_steps_whole(accumulating) -> None:
    source = LOOPS["gate"].replace("BAD", "{0: True}").replace("continue", "pass")
    accumulating.run(source, parts=[2], samples=48)
    assert {tuple(step) for step in accumulating.steps} == {tuple(WHOLE)}
    assert ["`optimizer.zero_grad()`" in said for said in accumulating.said] == [True]


def test_a_node_with_several_ranks_reads_all_branches(accumulating, monkeypatch) -> None:
    monkeypatch.setattr(dividing, "this_rank", object)
    with_bad_batches(accumulating, "gate", [])
    assert ["`optimizer.zero_grad()`" in said for said in accumulating.said] == [True]


def test_a_harmless_branch_that_begins_to_run_costs_no_whole_step_and_one_call(accumulating, monkeypatch) -> None:
    reported, first_run = [], hooks.first_run
    monkeypatch.setattr(hooks, "first_run", lambda key: reported.append(key) or first_run(key))
    source = LOOPS["gate"].replace("BAD", "{}").replace("(loss / n)", "if i > 20: note(i)\n            (loss / n)")
    accumulating.run(source, parts=[2], samples=96, others=1)
    assert accumulating.counted.noted
    assert not accumulating.said
    assert accumulating.steps[1:12] == [DIVIDED] * 11
    assert len(reported) == len(set(reported)) == 5


def test_a_branch_that_switches_something_on_for_good_makes_steps_whole(accumulating) -> None:
    source = """
        import torch
        average, is_on = torch.optim.swa_utils.AveragedModel(script.model), False
        for step in range(20):
            if step == 4:
                is_on = True
            for _ in range(n):
                (loss_of() / n).backward()
                if is_on:
                    average.update_parameters(script.model)
            optimizer.step()
        """
    accumulating.run(source, parts=[2], others=0)
    first_whole = accumulating.steps.index(WHOLE, 1)
    assert first_whole > 2
    assert {tuple(step) for step in accumulating.steps[first_whole:]} == {tuple(WHOLE)}
    assert ["`average.update_parameters(script.model)`" in said for said in accumulating.said] == [True]


@pytest.mark.parametrize("others", [0, 1])
def test_steps_stay_divided_if_the_index_follows_the_run_into_a_last_group_with_its_own_number(accumulating, others):
    source = """
        for epoch in range(4):
            size, rest = n, len(loader) % n
            for i, rows in enumerate(loader):
                optimizer.param_groups[0]["lr"] = 1 / (1 + epoch + i / len(loader))
                is_due = i + 1 == len(loader) or (i + 1) % size == 0
                if i >= len(loader) - rest:
                    size = rest
                    note(epoch)
                (loss_of(rows) / size).backward()
                if is_due:
                    optimizer.step()
        """
    accumulating.run(source, parts=[2], samples=165, others=others)
    assert not accumulating.said
    assert len(set(accumulating.counted.noted)) >= 3
    assert accumulating.steps[-8:-4] == [DIVIDED] * 4
    assert {round(sum(step), 4) for step in accumulating.steps} == {1}


def test_a_short_last_group_is_a_whole_step_in_each_epoch(accumulating) -> None:
    source = """
        for epoch in range(4):
            size, rest = n, len(loader) % n
            for i, rows in enumerate(loader):
                if i >= len(loader) - rest:
                    size = rest
                (loss_of(rows) / size).backward()
                if i + 1 == len(loader) or (i + 1) % n == 0:
                    optimizer.step()
        """
    accumulating.run(source, parts=[3], samples=21, others=0)
    assert not accumulating.said
    assert [len(step) for step in accumulating.steps] == [8, 3, 3, 2, 5] + [3, 3, 3, 3, 3, 1, 5] * 3
    assert [sum(step) for step in accumulating.steps] == pytest.approx([1] * 26)
