"""Each iteration has one lane, the lanes have equal shares, and no place in a step or a rhythm is preferred."""

from collections import Counter

import pytest

from adpsgd_node.core.assignment.lanes import Lane, LaneReport
from adpsgd_node.core.assignment.step_lanes import lanes_of_step

STEPS = 8000


@pytest.mark.parametrize(("micro_batches", "nodes"), [(1, 2), (1, 5), (4, 2), (4, 3), (3, 5), (8, 8)])
def test_the_weights_of_a_lane_are_the_same_at_each_place_and_in_each_rhythm(micro_batches: int, nodes: int) -> None:
    weights, shares = Counter(), Counter()
    for step in range(STEPS):
        lanes = lanes_of_step("run", step, micro_batches, nodes)
        shares.update(lanes)
        for place in (place for place, lane in enumerate(lanes) if lane == 0):
            weights[place, step % 2] += 1 / lanes.count(0)
    assert list(shares.values()) == pytest.approx([STEPS * micro_batches / nodes] * nodes, rel=0.03)
    assert list(weights.values()) == pytest.approx([weights.total() / len(weights)] * 2 * micro_batches, rel=0.15)


def test_a_node_that_catches_up_gives_away_its_lane_without_a_gap() -> None:
    lane = Lane()
    lane.place(0, 3)
    for tick in range(300):  # half a minute, in which the peers report in turn
        lane.wait(tick)
        lane.stand_aside(LaneReport(1 + tick % 2, 3, head=10_000 + 3 * tick, speed=10.0, pace_s=0.1))
    gifts = lane.report.gifts
    assert [gift.start for gift in gifts[1:]] == [gift.stop for gift in gifts[:-1]]
    assert gifts[0].start < 10_100
    assert gifts[-1].stop > 10_900
