"""Ranges compute like sets of positions."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from adpsgd_node.core.assignment.ranges import Ranges

some = st.lists(st.tuples(st.integers(0, 30), st.integers(0, 30))).map(Ranges.of)


def positions(ranges: Ranges) -> set[int]:
    return {position for start, stop in ranges.spans for position in range(start, stop)}


@given(some, some)
def test_they_compute_like_sets(one: Ranges, other: Ranges) -> None:
    assert positions(one | other) == positions(one) | positions(other)
    assert positions(one & other) == positions(one) & positions(other)
    assert positions(one - other) == positions(one) - positions(other)
    assert one.total == len(positions(one))
    for result in (one | other, one & other, one - other):
        assert result == Ranges.of(result.spans)  # in order, and merged


@given(some, st.integers(0, 40))
def test_they_are_cut_from_both_ends(ranges: Ranges, count: int) -> None:
    in_order = sorted(positions(ranges))

    assert positions(ranges.first(count)) == set(in_order[:count])
    assert positions(ranges.last(count)) == set(in_order[len(in_order) - min(count, len(in_order)) :])


@given(some, st.integers(1, 5))
def test_bridged_ranges_are_few_and_contain_all(ranges: Ranges, limit: int) -> None:
    bridged = ranges.bridged(limit)

    assert len(bridged.spans) <= limit
    assert not ranges - bridged


def test_the_smallest_gaps_are_bridged_first() -> None:
    assert str(Ranges(((0, 2), (3, 5), (20, 25), (27, 30))).bridged(2)) == "0-5 20-30"
