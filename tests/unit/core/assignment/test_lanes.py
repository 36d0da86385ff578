"""Nodes of any speeds share a stream so that no row is trained twice, hardly any is left out, and none idles."""

from __future__ import annotations

import heapq
import itertools
import random
from collections import Counter
from collections.abc import Sequence

import pytest

from adpsgd_node.core.assignment.lanes import (
    MAX_GIFTS,
    MAX_HOLD_S,
    Gift,
    Lane,
    LaneReport,
    lanes_at,
    with_earlier_gifts,
)
from adpsgd_node.core.assignment.same_batches import COMPARED_STEPS, are_same


class Reader:
    """A node that trains one row in each step, with the latest report that its daemon has heard."""

    def __init__(self, index: int, count: int, step_s: float) -> None:
        self.lane, self.step_s, self.head, self.ended_at = Lane(), step_s, 0, 0.0
        self.lane.place(index, count)
        self.rows: list[int] = []
        self.shown: LaneReport | None = None
        self.is_new = False

    def step(self, now: float, length: int) -> bool:
        own = self.lane.report
        self.lane.read(self.head, len(self.rows), now)
        if self.shown and self.is_new:
            self.lane.hear(self.shown, kept=0)
        self.is_new, self.ended_at = False, now
        for row in range(self.head, length):
            if row % own.count in lanes_at(row, row, own.index, self.lane.report.gifts)[0]:
                self.head = row + 1
                self.rows.append(row)
                return True
        return False

    def hear(self, peer: Reader) -> None:
        self.shown, self.is_new = with_earlier_gifts(peer.lane.report, self.shown, self.lane.report.index), True


def share(steps_s: Sequence[float], length: int, *, loss: float = 0.0, silent: int = -1) -> list[Reader]:
    """Run nodes until each has read all rows. silent: the index of a node that neither sends nor reads reports."""
    rng, nodes = random.Random(1), [Reader(index, len(steps_s), one) for index, one in enumerate(steps_s)]
    events = [(0.0, index, gossips) for index in range(len(nodes)) for gossips in (False, True)]

    def call(one: int, other: int) -> None:
        if silent not in (one, other) and rng.random() >= loss:
            nodes[other].hear(nodes[one])
            nodes[one].hear(nodes[other])

    while not all(gossips for _, _, gossips in events):
        now, index, gossips = heapq.heappop(events)
        node, before = nodes[index], nodes[index].lane.report.gifts
        if gossips:
            call(index, rng.choice([other for other in range(len(nodes)) if other != index]))
        if gossips or node.step(now, length):
            heapq.heappush(events, (now + (1 if gossips else node.step_s) * rng.uniform(0.8, 1.2), index, gossips))
        for gift in set(node.lane.report.gifts) - set(before):
            if gift.giver == index:
                call(index, gift.taker)
        assert len(node.lane.report.gifts) <= MAX_GIFTS
    return nodes


@pytest.mark.parametrize(
    "steps_s",
    [
        (0.1, 0.1),
        (0.1, 0.3),
        (1.0, 0.05),
        (0.2, 0.2, 0.6),
        pytest.param((10, 30), marks=pytest.mark.slow),
        pytest.param((0.3, 0.3, 0.6, 0.6, 1, 1, 3, 9), marks=pytest.mark.slow),
    ],
)
def test_nodes_train_in_proportion_to_their_speeds(steps_s: tuple[float, ...]) -> None:
    nodes, length = share(steps_s, 3000), 3000
    trained = Counter(itertools.chain(*(node.rows for node in nodes)))
    assert max(trained.values()) == 1
    assert len(trained) >= 0.99 * length
    fastest = min(nodes, key=lambda node: node.step_s)
    assert len(fastest.rows) >= 0.9 * length / fastest.step_s / sum(1 / one for one in steps_s)


def test_lost_messages_leave_rows_out_but_repeat_none() -> None:
    trained = Counter(itertools.chain(*(node.rows for node in share((0.1, 0.3, 0.2), 3000, loss=0.5))))
    assert max(trained.values()) == 1
    assert len(trained) >= 0.9 * 3000


def test_a_node_that_sends_no_reports_keeps_its_lane() -> None:
    fast, slow, quiet = share((0.1, 0.3, 0.2), 3000, silent=2)
    assert quiet.rows == list(range(2, 3000, 3))
    assert len({*fast.rows, *slow.rows, *quiet.rows}) == len(fast.rows) + len(slow.rows) + 1000
    assert len(fast.rows) > 2.5 * len(slow.rows)


def test_gifts_end_when_the_members_change() -> None:
    lane, gift = Lane(), Gift(10, 20, 1, 0, 0)
    lane.place(0, 2)
    lane.hear(LaneReport(1, 3, gifts=(gift,)), 0)
    assert lane.report.gifts == ()
    lane.hear(LaneReport(1, 2, gifts=(gift,)), 0)
    assert lane.report.gifts == (gift,)
    lane.place(0, 3)
    assert lane.report.gifts == ()


def test_a_node_keeps_its_lane_until_it_has_passed_the_rows_of_one_that_has_gone() -> None:
    lane = Lane()
    lane.place(0, 2)
    lane.hear(LaneReport(1, 2, head=100), 0)
    assert (lane.holds(3, 0), lane.holds(1, 0), lane.holds(1, MAX_HOLD_S), lane.holds(2, 99)) == (0, 1, 0, 0)
    lane.read(100, 50, 100)
    assert not lane.holds(1, 100)


def test_the_first_rows_of_a_pass_are_never_given() -> None:
    gifts = [Gift(0, 1000, 0, 1, kept=8)]
    assert lanes_at(100, 0, 0, gifts) == ({0}, 8)
    assert lanes_at(108, 8, 0, gifts) == (set(), 892)
    assert lanes_at(108, 8, 1, gifts) == ({0, 1}, 892)


def test_a_peer_gives_only_its_own_lane() -> None:
    own, foreign = Gift(0, 9, 1, 0, 0), Gift(0, 9, 2, 0, 0)
    assert with_earlier_gifts(LaneReport(1, 3, gifts=(own, foreign)), None, 0).gifts == (own,)


def test_the_same_batches_are_found_a_few_steps_apart_and_random_ones_never() -> None:
    batches = tuple(range(100))
    assert are_same(batches[:COMPARED_STEPS], batches[3 : 3 + COMPARED_STEPS])
    assert are_same((7,) * COMPARED_STEPS, (7,) * COMPARED_STEPS)
    assert not are_same(batches[:COMPARED_STEPS], batches[50 : 50 + COMPARED_STEPS])
    assert not are_same((), ())
    rng = random.Random(0)
    for pool in (2, 3, 5, 20) * 300:
        assert not are_same(*(tuple(rng.choices(range(pool), k=COMPARED_STEPS)) for _ in "ab"))
