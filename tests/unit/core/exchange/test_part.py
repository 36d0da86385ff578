"""Tests of which chunks an exchange carries."""

from __future__ import annotations

from collections import Counter

import pytest

from adpsgd_node.core.exchange.initiator import chunks_of_exchange


@pytest.mark.parametrize(("fraction", "chunks", "count"), [(0.25, 100, 25), (0.3, 7, 2), (0.01, 5, 1), (1.0, 9, 9)])
def test_every_chunk_comes_about_as_often(fraction: float, chunks: int, count: int) -> None:
    seen: Counter[int] = Counter()
    for exchange_id in range(1, 1001):
        part = chunks_of_exchange(fraction, chunks, exchange_id)
        assert len(part) == count
        assert part.start >= 0
        assert part.stop <= chunks
        seen.update(part)
    expected = 1000 * count / chunks
    assert len(seen) == chunks
    assert min(seen.values()) > 0.8 * expected
    assert max(seen.values()) < 2.2 * expected, "where the last part overlaps the one before"


def test_a_node_goes_round_the_whole_model_quickly() -> None:
    for begin in range(1, 200):
        seen = {index for number in range(begin, begin + 8) for index in chunks_of_exchange(0.25, 40, number)}
        assert len(seen) == 40
