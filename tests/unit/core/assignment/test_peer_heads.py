"""A node knows the range in which the run's progress must lie if each node has trained its lane."""

from __future__ import annotations

import math

from adpsgd_node.core.assignment.lanes import LaneReport
from adpsgd_node.core.assignment.peer_heads import PeerHeads


def test_a_script_that_was_never_heard_is_awaited_only_for_a_while() -> None:
    heads = PeerHeads(LaneReport(0, 2), 10.0)
    assert (heads.slowest(11), heads.slowest(20), heads.fastest()) == (0, math.inf, math.inf)


def test_a_script_that_stands_still_is_not_the_slowest() -> None:
    heads = PeerHeads(LaneReport(0, 3), 0.0)
    heads.hear(LaneReport(1, 3, head=20, speed=2.0), 0.0)
    heads.hear(LaneReport(2, 3, head=50, speed=2.0), 4.0)
    assert (heads.slowest(4), heads.slowest(5), heads.fastest()) == (20, 50, 59)


def test_a_report_for_other_members_is_ignored() -> None:
    heads = PeerHeads(LaneReport(0, 2), 0.0)
    heads.hear(LaneReport(1, 3, head=20), 0.0)
    heads.hear(LaneReport(0, 2, head=20), 0.0)
    assert heads.slowest(0) == 0
