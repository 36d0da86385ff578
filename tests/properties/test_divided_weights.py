"""However the real micro-batches of divided steps are drawn, each place in a step has the mean weight 1."""

from __future__ import annotations

from itertools import dropwhile
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from adpsgd_node.core.loop.pace import MicroBatchDraw


@given(st.integers(2, 40), st.integers(0, 3), st.booleans(), st.data())
def test_a_steps_weights_add_up_and_the_places_that_must_be_real_are(whole, first, needs_last, data) -> None:
    draw = MicroBatchDraw(Random(data.draw(st.integers())))
    for part in data.draw(st.lists(st.integers(1, whole), min_size=1, max_size=20)):
        weights = draw.weights(part, whole, first=first, needs_last=needs_last)
        assert sum(weights) == pytest.approx(whole)
        assert all(weights[:first])
        assert set(weights[whole - needs_last :]) <= {1}
        assert part <= sum(map(bool, weights)) <= max(part, first + needs_last + 1)


@given(st.integers(2, 40), st.integers(0, 1), st.booleans(), st.data())
def test_all_places_are_real_in_turn(whole, first, needs_last, data) -> None:
    draw, part = MicroBatchDraw(Random(data.draw(st.integers()))), data.draw(st.integers(1, whole))
    count = max(1, whole - first - needs_last)
    steps = [draw.weights(part, whole, first=first, needs_last=needs_last) for _ in range(3 * whole**2)]
    # A place that must be real in each step soon stands only for itself.
    steps = list(dropwhile(lambda weights: first and weights[0] != 1, steps))[:count]
    assert [sum(place) / count for place in zip(*steps, strict=True)] == pytest.approx([1] * whole)


def test_no_place_is_favored_if_the_part_changes_in_a_rhythm() -> None:
    draw = MicroBatchDraw(Random(0))
    steps = [draw.weights(part, 8, first=at % 5 == 0) for at, part in enumerate([1, 3, 2, 7] * 2500)]
    assert [sum(place) / len(steps) for place in zip(*steps, strict=True)] == pytest.approx([1] * 8, rel=0.05)


@pytest.mark.parametrize(("part", "first"), [(1, 1), (2, 1), (2, 2), (3, 1)])
def test_the_first_step_of_a_long_pass_has_equal_weights_and_favors_no_place(part, first) -> None:
    draw = MicroBatchDraw(Random(0))
    steps = [draw.weights(part, 8, first=0 if at % 11 else first) for at in range(880)]
    assert all(set(weights) == {0, 8 / part} for weights in steps)
    assert [sum(place) for place in zip(*steps, strict=True)] == pytest.approx([880] * 8, abs=16 / part)
