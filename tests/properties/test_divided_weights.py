"""However the real micro-batches of divided steps are drawn, each place in a step has the mean weight 1."""

from __future__ import annotations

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
        assert set(weights[:first] + weights[whole - needs_last :]) <= {1}
        assert sum(map(bool, weights)) == min(whole, max(part, first + needs_last + 1))


@given(st.integers(2, 40), st.integers(0, 1), st.booleans(), st.data())
def test_all_places_are_real_in_turn(whole, first, needs_last, data) -> None:
    draw, part = MicroBatchDraw(Random(data.draw(st.integers()))), data.draw(st.integers(1, whole))
    count = max(1, whole - first - needs_last)
    steps = [draw.weights(part, whole, first=first, needs_last=needs_last) for _ in range(count)]
    assert [sum(place) / count for place in zip(*steps, strict=True)] == pytest.approx([1] * whole)


def test_no_place_is_favored_if_the_part_changes_in_a_rhythm() -> None:
    draw = MicroBatchDraw(Random(0))
    steps = [draw.weights(part, 8, first=at % 5 == 0) for at, part in enumerate([1, 3, 2, 7] * 2500)]
    assert [sum(place) / len(steps) for place in zip(*steps, strict=True)] == pytest.approx([1] * 8, rel=0.05)
