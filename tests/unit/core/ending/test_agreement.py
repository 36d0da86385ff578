"""When a node knows that the models agree, whom it meets to that end, and how long it waits for it."""

from __future__ import annotations

import numpy as np
import pytest

from adpsgd_node.core.ending.agreement import (
    MARGIN,
    MAX_MOVES,
    MAX_PASSES,
    PATIENCE_S,
    Agreement,
    AgreementProgress,
    Sweeps,
    partners,
    stage_count,
)


def test_neighbor_is_far_until_it_is_met_within_half_the_tolerance() -> None:
    agreement = Agreement(1e-3)
    assert agreement.far(["a"], 1) == ["a"]
    agreement.exchanged("a", 4e-4, began=0.0, now=1.0, distance_after=4e-4)
    assert agreement.far(["a"], 1) == []
    assert agreement.far(["a"], 2) == ["a"], "on a longer graph neighbors must be closer"


@pytest.mark.parametrize("left_apart", [0.0, 1e-5, 0.09], ids=["averaged", "rounded", "clipped"])
def test_models_are_as_far_as_their_exchange_left_them_until_this_one_moves_towards_another(left_apart: float) -> None:
    agreement = Agreement(1e-3)
    agreement.exchanged("a", 0.1, began=0.0, now=1.0, distance_after=left_apart)
    assert agreement.bound("a") == pytest.approx(left_apart)
    agreement.exchanged("b", 0.002, began=1.0, now=2.0, distance_after=0.002)
    assert agreement.bound("a") == pytest.approx(left_apart + 0.001)
    assert agreement.far(["a", "b"], 1) == ["a", "b"]


@pytest.mark.parametrize(("distance", "after"), [(1e-5, None), (float("nan"), float("nan"))])
def test_exchange_that_was_cut_short_or_has_no_distance_measures_nothing(distance: float, after: float | None) -> None:
    agreement = Agreement(1e-3)
    agreement.exchanged("a", 1e-5, began=0.0, now=1.0, distance_after=1e-5)
    agreement.exchanged("a", distance, began=0.0, now=1.0, distance_after=after)
    assert agreement.far(["a"], 1) == ["a"]


@pytest.mark.parametrize("seed", range(10))
def test_when_every_node_finds_its_edges_close_any_two_models_are_within_the_tolerance(seed: int) -> None:
    """Random exchanges on a ring of 6 (diameter 3), each judged by its two nodes alone."""
    rng = np.random.default_rng(seed)
    count, tolerance = 6, 1e-2
    models = 10.0 + rng.standard_normal((count, 50))
    nodes = [Agreement(tolerance) for _ in range(count)]
    neighbors = {i: [str((i - 1) % count), str((i + 1) % count)] for i in range(count)}
    for turn in range(10_000):
        i = int(rng.integers(count))
        j = int(rng.choice([(i - 1) % count, (i + 1) % count]))
        distance = float(np.linalg.norm(models[i] - models[j]))
        for own, other in ((i, j), (j, i)):
            apart = distance / float(np.linalg.norm(models[own]))
            nodes[own].exchanged(str(other), apart, began=turn, now=turn + 1, distance_after=0.0)
        models[i] = models[j] = (models[i] + models[j]) / 2
        if all(not nodes[k].far(neighbors[k], 3) for k in range(count)):
            break
    else:
        pytest.fail("the nodes never agreed")
    widest = max(np.linalg.norm(a - b) / np.linalg.norm(a) for a in models for b in models)
    assert widest <= tolerance


def test_exchanges_that_end_during_another_may_have_moved_the_model_after_it_was_read() -> None:
    agreement = Agreement(1e-3)
    agreement.exchanged("b", 0.1, began=0.0, now=2.0, distance_after=0.0)
    agreement.exchanged("a", 0.1, began=1.0, now=3.0, distance_after=0.0)
    assert agreement.bound("a") == pytest.approx(0.05)
    agreement.exchanged("a", 0.1, began=3.0, now=4.0, distance_after=0.0)
    assert agreement.bound("a") == 0.0


def test_compared_models_are_as_far_as_estimated_with_a_margin() -> None:
    agreement = Agreement(1e-3)
    agreement.compared("a", 1e-4, began=0.0)
    assert agreement.bound("a") == pytest.approx(MARGIN * 1e-4)
    agreement.exchanged("b", 0.1, began=1.0, now=2.0, distance_after=0.0)
    agreement.compared("a", 1e-4, began=1.5)
    assert agreement.bound("a") == pytest.approx(MARGIN * 1e-4 + 0.05)
    agreement.compared("a", float("nan"), began=2.0)
    assert agreement.bound("a") == pytest.approx(MARGIN * 1e-4 + 0.05), "it tells nothing"


def test_of_more_moves_than_are_kept_all_count() -> None:
    agreement = Agreement(1e-3)
    for time in range(2 * MAX_MOVES):
        agreement.exchanged("b", 0.01, began=time, now=time + 1, distance_after=0.0)
    agreement.compared("a", 0.0, began=0.5)
    assert agreement.bound("a") == pytest.approx(2 * MAX_MOVES * 0.005)


def look(
    approach: AgreementProgress, now: float, pending: int = 2, stirs: int = 0, moved: int = 0, measured: int = 0
) -> bool:
    return approach.keep_waiting(now, pending=pending, late_differences=stirs, measured=measured, chunks_averaged=moved)


def test_a_finish_waits_as_long_as_chunks_move_and_no_longer_than_its_patience_after_the_last() -> None:
    approach = AgreementProgress(60.0, 4, 0.0)
    assert all(look(approach, 50.0 * moved, moved=moved) for moved in range(10))
    assert look(approach, 9 * 50.0 + 59.0, moved=9)
    assert not look(approach, 9 * 50.0 + 60.0, moved=9)


def test_a_finish_waits_while_a_slow_link_tells_of_one_neighbor_after_another() -> None:
    approach = AgreementProgress(60.0, 4, 0.0)
    assert all(look(approach, 40.0 * measured, measured=measured) for measured in range(10))
    assert not look(approach, 9 * 40.0 + 60.0, measured=9)


def test_members_that_agree_and_models_that_were_apart_are_progress() -> None:
    approach = AgreementProgress(60.0, 4, 0.0)
    assert look(approach, 0.0)
    assert look(approach, 59.0, pending=1)
    assert look(approach, 118.0, pending=2, stirs=1)
    assert not look(approach, 178.0, pending=1, stirs=1), "no fewer than before"


def test_exchanges_that_lead_nowhere_are_not_waited_for_for_ever() -> None:
    approach = AgreementProgress(60.0, 4, 0.0)
    now = 0.0
    while look(approach, now, moved=int(now)):
        now += 1.0
    assert now == pytest.approx(MAX_PASSES * 4 + 60.0)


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
    for count in (*range(2, 67), *range(127, 131)):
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
    for count in (*range(3, 19), 31, 32, 33):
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
