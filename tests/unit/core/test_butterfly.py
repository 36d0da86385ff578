from __future__ import annotations

import numpy as np
import pytest

from adpsgd_node.core.agreement import PATIENCE_S, Sweeps, partners, stage_count


def table(count: int, uncallable: range = range(0)) -> list[list[int]]:
    """Return each member's partner in each stage, all by position."""
    names = [f"{position:04}" for position in range(count)]
    apart = {names[position] for position in uncallable}
    neighbors = [[n for n in names if n != own and not {n, own} <= apart] for own in names]
    return [[int(name) for name in partners(names, own, neighbors[int(own)], apart)] for own in names]


def diameter(rows: list[list[int]]) -> int:
    edges = np.eye(len(rows))
    for position, row in enumerate(rows):
        edges[position, row] = edges[row, position] = 1
    reached, hops = edges, 1
    while not reached.all():
        reached, hops = np.minimum(1, reached @ edges), hops + 1
        assert hops < len(rows), "the graph is not connected"
    return hops


def test_partners_choose_each_other_and_no_two_members_are_more_hops_apart_than_there_are_stages() -> None:
    for count in range(2, 131):
        rows = table(count)
        assert all(rows[other][stage] == own for own, row in enumerate(rows) for stage, other in enumerate(row))
        assert diameter(rows) <= stage_count(count) == len(rows[0]) <= np.log2(count) + 2


@pytest.mark.parametrize("count", [2, 4, 8, 128])
def test_one_sweep_gives_a_power_of_two_of_members_the_mean(count: int) -> None:
    rows, models = np.array(table(count)), np.eye(count)
    for stage in range(stage_count(count)):
        models = (models + models[rows[:, stage]]) / 2
    assert (models == 1 / count).all()


def test_members_that_cannot_call_each_other_are_no_partners_and_at_most_twice_as_far() -> None:
    for count in range(3, 34):
        for uncallable in map(range, range(2, count)):
            rows = table(count, uncallable)
            assert all(other == own or other not in uncallable for own in uncallable for other in rows[own])
            assert diameter(rows) <= 2 * stage_count(count)


def test_a_node_goes_through_its_partners_in_order_and_skips_the_close_ones() -> None:
    sweeps = Sweeps()
    for far, partner, stage in (("abc", "a", 1), ("abc", "a", 1), ("c", "c", 3), ("ab", "a", 4), ("", None, 0)):
        assert (sweeps.advance("abc", set(far)), sweeps.stage) == (partner, stage)


def test_a_node_waits_only_for_a_partner_at_an_earlier_stage_and_not_for_ever() -> None:
    sweeps = Sweeps()
    sweeps.advance("abc", {"c"})
    assert [sweeps.waits_for(stage, 5.0) for stage in (0, 2, 3, 4)] == [False, True, False, False]
    assert not sweeps.waits_for(2, 5.0 + PATIENCE_S)
    sweeps.advance("abc", {"a"})
    assert sweeps.waits_for(2, 5.0 + PATIENCE_S)
