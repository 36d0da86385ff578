"""A script trains only near the run's progress, and takes larger parts if it gets ahead."""

import math

import pytest

from adpsgd_node.core.loop.pace import StepKind, block_length, choose_kind, choose_part


def test_a_script_that_is_level_trains_and_one_that_is_far_behind_does_not():
    assert {choose_kind(behind, 4, 0.999) for behind in (-3, 0, 0.9)} == {StepKind.REAL}
    assert choose_kind(6, 4, 0.0) is StepKind.DRY
    assert [choose_kind(behind, 4, 0.0, can_repeat=False) for behind in (6, 21)] == [StepKind.REAL, StepKind.NO_OP]


def test_the_real_step_is_a_random_point_of_the_spread_rounded_to_a_step():
    chances, left = [], 1.0
    for behind in range(5, -1, -1):
        turns = [choose_kind(behind, 4, (draw + 0.5) / 3150) for draw in range(3150)]
        chances.append(left * turns.count(StepKind.REAL) / len(turns))
        left -= chances[-1]
    assert chances == pytest.approx([0.1, 0.2, 0.2, 0.2, 0.2, 0.1])


def test_the_part_grows_with_a_lead_that_late_news_does_not_explain():
    parts = [choose_part(2.4, 8, lead, math.inf) for lead in (-3, 2, 4, 6, 100)]
    assert parts == pytest.approx([2.4, 2.4, 3.6, 4.8, 8])


def test_a_lead_is_made_up_for_before_the_scripts_end():
    assert choose_part(2, 8, 1, 1) > choose_part(2, 8, 1, 10) == 2
    assert choose_part(2, 8, 6, 10) == 8


def test_a_node_that_trains_alone_first_gets_level_with_the_run():
    assert [choose_kind(1, 1, 0.0, can_repeat=can_repeat) for can_repeat in (True, False)] == [
        StepKind.DRY,
        StepKind.NO_OP,
    ]


def test_a_block_is_short_beside_the_clock_the_run_so_far_and_what_is_left():
    assert block_length(0.001, 100_000, math.inf, 2) == 50
    assert block_length(0.1, 100_000, math.inf, 2) == 1
    assert block_length(0.001, 1000, math.inf, 2) == 10
    assert block_length(0.001, 100_000, 80, 2) == 10
    assert block_length(0.001, 100_000, -3, 2) == 1
