"""Each value is drawn once, at the step at which it was logged."""

from __future__ import annotations

import math

from adpsgd_node.core.logged_values import Logged
from adpsgd_node.tracking.tracker import OWN_EVERY_S, NewPoints


def drawn(points: NewPoints, *logged: Logged, step: int = 0, now: float = 0.0) -> list[tuple[int, dict[str, float]]]:
    return [(point.step, dict(point.values)) for point in points.update(logged, step, {"own": 1.0}, now)]


def test_only_what_is_new_is_drawn_by_step() -> None:
    points = NewPoints()
    assert drawn(points) == []
    first, second = Logged("loss", 0.5, 20), Logged("eval", 0.75, 10)
    assert drawn(points, first, second) == [(10, {"eval": 0.75}), (20, {"loss": 0.5})]
    assert drawn(points, first, second) == []
    assert drawn(points, Logged("loss", 0.5, 21), second) == [(21, {"loss": 0.5})]  # the same value, logged again
    assert drawn(points, Logged("loss", 0.4, 21), second) == [(21, {"loss": 0.4})]


def test_a_value_that_is_no_number_is_drawn_once_too() -> None:
    points = NewPoints()
    assert len(drawn(points, Logged("loss", float("nan"), 1))) == 1
    assert drawn(points, Logged("loss", float("nan"), 1)) == []
    assert math.isinf(drawn(points, Logged("loss", math.inf, 1))[0][1]["loss"])


def test_steps_that_begin_again_after_a_restart_are_drawn() -> None:
    points = NewPoints()
    drawn(points, Logged("loss", 0.5, 20))
    assert drawn(points, Logged("loss", 0.6, 12)) == [(12, {"loss": 0.6})]


def test_own_curves_have_a_point_now_and_then_while_the_node_makes_steps() -> None:
    points = NewPoints()
    assert drawn(points, step=5, now=100.0) == [(5, {"own": 1.0})]
    assert drawn(points, step=6, now=100.0 + OWN_EVERY_S / 2) == []
    assert drawn(points, step=6, now=100.0 + OWN_EVERY_S) == [(6, {"own": 1.0})]
    assert drawn(points, step=6, now=100.0 + 9 * OWN_EVERY_S) == []
    assert [point.step for point in points.update([], 7, {"own": 1.0}, 101.0 + OWN_EVERY_S, last=True)] == [7]
    assert points.update([], 7, {"own": 1.0}, 102.0 + OWN_EVERY_S, last=True) == []
    assert drawn(points, Logged("loss", 0.5, 8), step=8, now=50.0) == [(8, {"loss": 0.5, "own": 1.0})]  # clock put back
