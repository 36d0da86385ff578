"""Which encoding an exchange uses, and the quantization step of a chunk."""

from __future__ import annotations

from collections import Counter

import pytest

from adpsgd_node.core.exchange.encoding import (
    EIGHTH,
    EXACT,
    HALF,
    QUARTER,
    SMALL_ELEMENTS,
    TRY_AGAIN,
    ChunkDistances,
    CodecChoice,
    Encoding,
    EncodingChooser,
    Grid,
    bytes_per_value,
)
from adpsgd_node.ids import NodeId

LARGE = SMALL_ELEMENTS + 1
PEERS = [NodeId(name, 1) for name in "abcdefg"]
NEAR = {HALF: 0.10, QUARTER: 0.11, EIGHTH: 0.12}
FAR = {HALF: 40.0, QUARTER: 20.0, EIGHTH: 10.0}
"""Seconds of an exchange."""


@pytest.fixture
def chooser() -> EncodingChooser:
    return EncodingChooser(CodecChoice.AUTO)


def exchange(chooser: EncodingChooser, peer: NodeId, seconds: dict[Encoding, float]) -> Encoding:
    """Exchange once with `peer`, which takes these seconds with each encoding; return the one that was chosen."""
    coding = chooser.choose(peer, LARGE)
    chooser.measured(peer, coding, seconds[coding])
    return coding


def test_small_model_is_sent_exactly(chooser: EncodingChooser) -> None:
    assert chooser.choose(PEERS[0], SMALL_ELEMENTS) == EXACT


def test_encoding_that_was_faster_with_others_is_used_with_a_new_peer_at_once(chooser: EncodingChooser) -> None:
    assert [exchange(chooser, peer, FAR) for peer in PEERS] == [HALF, QUARTER, *[EIGHTH] * 5]


def test_four_bits_are_not_tried_where_eight_are_fast(chooser: EncodingChooser) -> None:
    fast = {HALF: 0.4, QUARTER: 0.2, EIGHTH: 0.1}
    chosen = Counter(exchange(chooser, peer, fast) for _ in range(2 * TRY_AGAIN) for peer in PEERS)
    assert chosen[QUARTER] > 0.9 * chosen.total()
    assert not chosen[EIGHTH]


def test_each_peer_gets_the_encoding_that_is_fastest_with_it(chooser: EncodingChooser) -> None:
    near, far = Counter[Encoding](), Counter[Encoding]()
    for _ in range(4 * TRY_AGAIN):
        near[exchange(chooser, PEERS[0], NEAR)] += 1
        far[exchange(chooser, PEERS[1], FAR)] += 1
    assert near[HALF] > 0.9 * near.total()
    assert far[EIGHTH] > 0.9 * far.total()


def test_other_encodings_are_tried_again_from_time_to_time(chooser: EncodingChooser) -> None:
    chosen = [exchange(chooser, PEERS[0], FAR) for _ in range(4 * TRY_AGAIN + 1)]
    assert sorted(chosen[3:].count(coding) for coding in (HALF, QUARTER)) == [2, 2]


@pytest.mark.parametrize(
    ("asked", "elements", "least", "most"),
    [
        (CodecChoice.AUTO, SMALL_ELEMENTS, 4, 4),
        (CodecChoice.AUTO, LARGE, 0.5, 2),
        (CodecChoice.FP32, LARGE, 4, 4),
        (CodecChoice.BF16, SMALL_ELEMENTS, 2, 2),
        (CodecChoice.INT8, LARGE, 1, 2),
    ],
)
def test_bytes_per_value_follow_from_codec_and_size(
    asked: CodecChoice, elements: int, least: float, most: float
) -> None:
    assert bytes_per_value(asked, elements) == (least, most)


@pytest.mark.parametrize(("largest", "norm", "grid"), [(127.0, 1.0, Grid(8, 1)), (1e39, 1.0, None), (1.0, 1e39, None)])
def test_step_covers_twice_the_largest_difference_and_values_beyond_fp32_are_sent_unquantized(
    largest: float, norm: float, grid: Grid | None
) -> None:
    distances = ChunkDistances(1)
    distances.compared(0, largest, norm)
    assert distances.grid(0, 8) == grid
