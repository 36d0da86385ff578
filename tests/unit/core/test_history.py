from __future__ import annotations

import math

from adpsgd_node.daemon.status.run_history import MAX_POINTS, History


def noted(readings: int, limit: int = MAX_POINTS) -> History:
    history = History(("loss",), limit)
    for reading in range(readings):
        history.note(loss=float(reading))
    return history


def test_full_history_makes_one_point_of_two_and_goes_on_in_that_step() -> None:
    assert noted(3, limit=4).curves() == {"loss": [0.0, 1.0, 2.0]}
    assert noted(4, limit=4).curves() == {"loss": [0.5, 2.5]}
    assert noted(5, limit=4).curves() == {"loss": [0.5, 2.5]}
    assert noted(6, limit=4).curves() == {"loss": [0.5, 2.5, 4.5]}


def test_long_run_keeps_its_shape_in_as_few_points() -> None:
    points = noted(100_000).curves()["loss"]
    assert MAX_POINTS / 2 <= len(points) < MAX_POINTS
    assert points == sorted(points)
    assert points[0] < 1000
    assert points[-1] > 98_000


def test_value_that_is_not_known_leaves_a_gap_and_does_not_spoil_a_mean() -> None:
    history = History(("loss", "distance"), limit=4)
    for loss, distance in ((1.0, math.nan), (3.0, math.inf), (math.nan, 5.0), (5.0, 7.0)):
        history.note(loss=loss, distance=distance)
    assert history.curves() == {"loss": [2.0, 5.0], "distance": [None, 6.0]}
