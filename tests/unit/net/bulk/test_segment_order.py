"""Segments come out in order, whichever connection brought them; wrong ones are refused."""

from __future__ import annotations

import random

import pytest

from adpsgd_node.errors import StreamBrokenError
from adpsgd_node.net.bulk.striped_socket import MAX_AHEAD, NUMBER_BYTES, SegmentOrder


def segment(number: int, data: bytes = b"x") -> memoryview:
    return memoryview(number.to_bytes(NUMBER_BYTES, "little") + data)


@pytest.mark.parametrize("seed", range(20))
def test_any_distribution_arrives_in_order_within_the_bound(seed: int) -> None:
    chance = random.Random(seed)
    total, connections = 2000, chance.randint(1, 16)
    weights = [chance.random() ** 4 for _ in range(connections)]  # some connections are much slower
    queues: list[list[int]] = [[] for _ in range(connections)]
    for number in range(total):
        chance.choices(queues, weights)[0].append(number)
    order, open_, taken, most_waiting = SegmentOrder(connections), set(range(connections)), 0, 0
    while not order.ended():
        index = chance.choice([each for each in open_ if order.may_read(each)])  # fails on a deadlock
        if queues[index]:
            order.put(index, segment(queues[index].pop(0), b"%d" % taken))
        else:
            order.end(index)
            open_.remove(index)
        most_waiting = max(most_waiting, len(order._waiting))
        while order.take() is not None:
            taken += 1
    assert taken == total
    assert most_waiting <= MAX_AHEAD + connections


def test_connection_far_ahead_pauses_until_the_others_have_caught_up() -> None:
    order = SegmentOrder(2)
    for number in range(1, MAX_AHEAD + 1):
        assert order.may_read(0)
        order.put(0, segment(number))
    assert not order.may_read(0)
    order.put(1, segment(0))
    order.take()
    assert order.may_read(0)


@pytest.mark.parametrize(
    ("connection", "number"), [(0, 5), (0, 3), (1, 5), (1, 0)], ids=["same", "lower", "other connection", "taken"]
)
def test_number_that_was_used_or_falls_is_refused(connection: int, number: int) -> None:
    order = SegmentOrder(2)
    order.put(0, segment(0))
    order.take()
    order.put(0, segment(5))
    with pytest.raises(StreamBrokenError, match=f"segment {number} twice, or after a later one"):
        order.put(connection, segment(number))


@pytest.mark.parametrize("size", [0, 3, NUMBER_BYTES])
def test_segment_without_data_is_refused(size: int) -> None:
    with pytest.raises(StreamBrokenError, match="has no data"):
        SegmentOrder(1).put(0, memoryview(bytes(size)))


def test_missing_segment_is_noticed_when_no_connection_can_bring_it() -> None:
    order = SegmentOrder(2)
    order.put(0, segment(1))
    order.end(0)
    assert not order.ended()
    order.put(1, segment(MAX_AHEAD))
    with pytest.raises(StreamBrokenError, match="did not send segment 0"):
        order.ended()
