"""More connections are used where they carry clearly more, and one where it is enough."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from adpsgd_node.ids import Address
from adpsgd_node.net.bulk.connection_count import (
    DISTANT_CONNECTIONS,
    LEAST_BYTES,
    STREAMS_BETWEEN_TRIALS,
    ConnectionCount,
    Measurement,
)
from adpsgd_node.net.bulk.link_meter import LinkMeter

FAR_S = 0.08
MEGABYTE = 1e6


def measured(speed: float, *, round_trip_s: float = FAR_S, loss: float = 0.001, seconds: float = 10.0) -> Measurement:
    return Measurement(sent_bytes=int(speed * seconds), busy_s=seconds, round_trip_s=round_trip_s, loss=loss)


def counts(count: ConnectionCount, speed_of: Callable[[int], float], streams: int, **link: float) -> list[int]:
    """Run streams over a link, and return how many connections each had."""
    used = []
    for _ in range(streams):
        used.append(count.begin())
        count.record(used[-1], measured(speed_of(used[-1]), **link))
    return used


@pytest.mark.parametrize("loss", [0.0, 0.004])
def test_local_network_keeps_one_connection(loss: float) -> None:
    assert set(counts(ConnectionCount(), lambda n: n * MEGABYTE, 50, round_trip_s=0.0002, loss=loss)) == {1}


def test_local_network_with_much_loss_gets_more() -> None:
    assert counts(ConnectionCount(), lambda n: n * MEGABYTE, 3, round_trip_s=0.004, loss=0.02) == [1, 2, 4]


def test_connections_double_while_each_carries_as_much_as_one() -> None:
    assert counts(ConnectionCount(), lambda n: n * MEGABYTE, 6) == [1, 2, 4, 8, 16, 16]


def test_number_stays_where_the_link_is_full() -> None:
    used = counts(ConnectionCount(), lambda n: min(n, 4) * MEGABYTE, 6 + STREAMS_BETWEEN_TRIALS)
    assert used == [1, 2, 4, 8, 8, *[4] * STREAMS_BETWEEN_TRIALS, 2]


def test_trial_that_begins_slowly_gets_a_second_stream() -> None:
    count = ConnectionCount()
    counts(count, lambda n: n * MEGABYTE, 1)
    assert counts(count, lambda _: MEGABYTE, 1) == [2]
    assert counts(count, lambda n: n * MEGABYTE, 2) == [2, 4]


def test_fewer_are_tried_now_and_then_and_kept_if_they_carry_as_much() -> None:
    count = ConnectionCount()
    counts(count, lambda n: n * MEGABYTE, 5)
    used = counts(count, lambda _: 20 * MEGABYTE, 100)  # the loss has ended
    assert used[0] == 16
    assert used[-1] == 1
    assert set(used[-50:]) == {1, 2}
    assert used[-50:].count(2) <= 2 * 50 // STREAMS_BETWEEN_TRIALS


def test_trial_whose_stream_broke_is_given_up() -> None:
    count = ConnectionCount()
    counts(count, lambda n: n * MEGABYTE, 1)
    assert count.begin() == 2  # and is never recorded
    assert counts(count, lambda n: n * MEGABYTE, 3) == [1, 1, 1]


def test_number_that_could_not_be_opened_is_given_up() -> None:
    count = ConnectionCount()
    counts(count, lambda n: n * MEGABYTE, 2)
    assert count.begin() == 4
    count.record(1, measured(MEGABYTE))
    assert count.begin() == 2
    count.record(1, measured(MEGABYTE))
    assert count.begin() == 1


def test_stream_with_little_data_decides_nothing() -> None:
    count = ConnectionCount()
    counts(count, lambda n: n * MEGABYTE, 1)
    for _ in range(3):
        assert count.begin() == 2
        count.record(2, measured(LEAST_BYTES - 1, seconds=1.0))
    assert counts(count, lambda n: n * MEGABYTE, 2) == [2, 4]


def test_kernel_that_measures_nothing_leaves_one_connection() -> None:
    count = ConnectionCount()
    for _ in range(3):
        assert count.begin() == 1
        count.record(1, Measurement(sent_bytes=0, busy_s=0.0, round_trip_s=0.0, loss=0.0))


@pytest.mark.parametrize(
    ("answers_s", "first"),
    [([], 1), ([0.3], 1), ([0.3, 0.0008], 1), ([0.25, 0.08, 0.3], DISTANT_CONNECTIONS)],
    ids=["no call yet", "only the one that opened the connection", "local", "distant"],
)
def test_first_stream_to_a_distant_peer_gets_several(answers_s: list[float], first: int) -> None:
    meter, peer = LinkMeter(), Address("10.0.0.1:7400")
    for seconds in answers_s:
        meter.record_answer(peer, seconds)
    assert meter.begin(peer) == first
