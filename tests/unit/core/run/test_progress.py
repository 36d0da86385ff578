"""What all nodes have trained, and how fast each does."""

from __future__ import annotations

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from adpsgd_node.core.run.progress import OwnCount, ProgressCounter, ProgressEntry, Speeds, Totals
from adpsgd_node.ids import NodeId

A, B = NodeId("a", 1), NodeId("b", 1)
entry = st.builds(
    ProgressEntry,
    st.builds(NodeId, st.sampled_from("abc"), st.integers(1, 2)),
    st.integers(0, 100),
    st.integers(0, 100),
)


def test_totals_sum_the_highest_numbers_over_all_lives_of_all_nodes() -> None:
    progress = ProgressCounter()
    assert progress.merge([ProgressEntry(A, 3, 30), ProgressEntry(NodeId("a", 2), 1, 10), ProgressEntry(B, 2, 20)])
    assert not progress.merge([ProgressEntry(A, 2, 20)])
    assert (progress.of(A), progress.totals()) == (ProgressEntry(A, 3, 30), Totals(6, 60))


def test_sample_of_few_entries_is_all_of_them_but_the_one_left_out() -> None:
    progress = ProgressCounter()
    progress.merge([ProgressEntry(A, 1, 1), ProgressEntry(B, 1, 1)])
    assert progress.sample(16, random.Random(1), without=A) == (ProgressEntry(B, 1, 1),)


@given(st.lists(entry, max_size=12), st.randoms(use_true_random=False))
def test_merging_in_any_order_and_repeatedly_ends_alike(entries: list[ProgressEntry], order: random.Random) -> None:
    one, other = ProgressCounter(), ProgressCounter()
    one.merge(entries)
    shuffled = entries * 2
    order.shuffle(shuffled)
    for each in shuffled:
        other.merge([each])
    assert one.entries() == other.entries()
    assert one.totals() == other.totals()
    assert one.totals().steps == sum(each.steps for each in one.entries())


def test_full_counter_refuses_new_lives_and_says_so_but_known_ones_go_on() -> None:
    progress = ProgressCounter(limit=1)
    progress.merge([ProgressEntry(A, 1, 1), ProgressEntry(B, 1, 1)])
    progress.merge([ProgressEntry(A, 2, 2)])
    assert progress.totals() == Totals(2, 2)
    assert progress.refused == 1


def test_sample_holds_the_most_recent_changes_without_repeats_and_in_time_all_other_entries() -> None:
    progress, rng = ProgressCounter(), random.Random(1)
    nodes = [NodeId(f"n{index}", 1) for index in range(100)]
    progress.merge([*(ProgressEntry(node, 1, 1) for node in nodes), ProgressEntry(nodes[5], 2, 2)])
    sample = progress.sample(16, rng, without=nodes[99])
    assert sample[0] == ProgressEntry(nodes[5], 2, 2)
    assert 8 <= len({each.node for each in sample}) == len(sample) <= 16
    assert nodes[99] not in {each.node for each in sample}
    assert {each.node for _ in range(200) for each in progress.sample(16, rng)} == set(nodes)


def watched(samples: dict[int, int], until: int) -> Speeds:
    """Look every second; `samples` says what is known of A's counter from which second on."""
    speeds, known = Speeds(), 0
    for second in range(until + 1):
        known = samples.get(second, known)
        speeds.update(second, [ProgressEntry(A, 0, known)])
    return speeds


@pytest.mark.parametrize("every_s", [1, 7])
def test_speed_is_that_of_the_counter_however_seldom_news_comes(every_s: int) -> None:
    assert watched({second: 100 * second for second in range(0, 61, every_s)}, 60).of(A, 60.0) == 100


def test_first_news_of_an_old_counter_is_no_speed() -> None:
    speeds = watched({5: 1_000_000}, 10)
    assert speeds.of(A, 10.0) is None
    assert speeds.grown_at(A) is None


def test_node_whose_counter_stands_still_gets_slower_and_slower_and_is_forgotten_once_it_is_gone() -> None:
    speeds = watched({second: 100 * second for second in range(21)}, 20)
    assert speeds.of(A, 22.0) == 100
    slower = [speeds.of(A, 20.0 + silent_s) for silent_s in (10, 60, 600)]
    assert slower == [pytest.approx(1100 / 19), pytest.approx(1100 / 69), pytest.approx(1100 / 609)]
    assert speeds.grown_at(A) == 20
    speeds.update(21.0, [ProgressEntry(B, 1, 1)])
    assert speeds.of(A, 21.0) is None


def test_the_steps_that_a_frozen_daemon_has_missed_do_not_count() -> None:
    count = OwnCount()
    count.update(Totals(10, 80), repeated=0)
    assert count.update(Totals(50, 400), repeated=0, was_frozen=True) == Totals(10, 80)
    assert count.update(Totals(52, 416), repeated=0) == Totals(12, 96)


def test_a_nodes_counters_pause_while_it_trains_samples_again() -> None:
    count = OwnCount()
    assert count.update(Totals(10, 80, 20), repeated=0) == Totals(10, 80, 20)
    assert count.update(Totals(12, 96, 24), repeated=16) == Totals(10, 80, 20)
    assert count.update(Totals(12, 96, 24), repeated=24) == Totals(10, 80, 20), "the script has yet to count the step"
    assert count.update(Totals(14, 112, 28), repeated=24) == Totals(11, 88, 22), "a step still has 8 samples"


@pytest.mark.parametrize(("last", "totals"), [(88, Totals(11, 88, 22)), (72, Totals(10, 80, 20))])
def test_a_dead_nodes_last_count_only_raises_its_entry(last, totals) -> None:
    counter = ProgressCounter(owner=A)
    counter.hear([ProgressEntry(B, 10, 80, 20)])
    counter.hear_last_count(B, last)
    assert counter.totals() == totals
