from __future__ import annotations

import pytest

from adpsgd_node.core.progress import ProgressEntry, Speeds
from adpsgd_node.ids import NodeId

A, B = NodeId("a", 1), NodeId("b", 1)


def watched(samples: dict[int, int], until: int) -> Speeds:
    """Look every second; `samples` says what is known of A's counter from which second on."""
    speeds, known = Speeds(), 0
    for second in range(until + 1):
        known = samples.get(second, known)
        speeds.update(second, [ProgressEntry(A, 0, known)])
    return speeds


def test_speed_is_that_of_the_counter() -> None:
    assert watched({second: 100 * second for second in range(31)}, 30).of(A, 30.0) == 100


def test_news_that_comes_seldom_gives_the_same_speed() -> None:
    assert watched({second: 100 * second for second in range(0, 61, 7)}, 60).of(A, 60.0) == 100


def test_first_news_of_an_old_counter_is_no_speed() -> None:
    speeds = watched({5: 1_000_000}, 10)
    assert speeds.of(A, 10.0) is None
    assert speeds.grown_at(A) is None


def test_node_whose_counter_stands_still_gets_slower_and_slower() -> None:
    speeds = watched({second: 100 * second for second in range(21)}, 20)
    assert speeds.of(A, 22.0) == 100
    slower = [speeds.of(A, 20.0 + silent_s) for silent_s in (10, 60, 600)]
    assert slower == [pytest.approx(1100 / 19), pytest.approx(1100 / 69), pytest.approx(1100 / 609)]
    assert speeds.grown_at(A) == 20


def test_member_that_is_gone_is_forgotten() -> None:
    speeds = watched({second: 100 * second for second in range(21)}, 20)
    speeds.update(21.0, [ProgressEntry(B, 1, 1)])
    assert speeds.of(A, 21.0) is None
