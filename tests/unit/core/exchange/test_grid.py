"""The quantization step of a chunk."""

from __future__ import annotations

import pytest

from adpsgd_node.core.exchange.encoding import ChunkDistances, Grid


def test_step_covers_twice_the_largest_difference() -> None:
    distances = ChunkDistances(1)
    distances.compared(0, largest=127.0, norm=1.0)
    assert distances.grid(0, 8) == Grid(8, 1)


@pytest.mark.parametrize(("largest", "norm"), [(1e39, 1.0), (1.0, 1e39)])
def test_values_beyond_fp32_are_sent_unquantized(largest: float, norm: float) -> None:
    distances = ChunkDistances(1)
    distances.compared(0, largest, norm)
    assert distances.grid(0, 8) is None
