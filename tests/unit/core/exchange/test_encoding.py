"""Which encoding an exchange uses, and the quantization step of a chunk."""

from __future__ import annotations

from collections import Counter

import pytest

from adpsgd_node.core.exchange.encoding import (
    EIGHTH,
    EXACT,
    FINAL_PASSES,
    HALF,
    QUARTER,
    SMALL_ELEMENTS,
    TRY_AGAIN,
    ChunkDistances,
    CodecChoice,
    Encoding,
    EncodingChooser,
    Grid,
    GridChooser,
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


@pytest.mark.parametrize(("seconds", "usual"), [(NEAR, QUARTER), (FAR, EIGHTH)])
def test_where_bytes_count_16_bits_are_never_chosen(seconds: dict[Encoding, float], usual: Encoding) -> None:
    chooser, chosen = EncodingChooser(CodecChoice.AUTO), Counter[Encoding]()
    for _ in range(4 * TRY_AGAIN):
        chosen[coding := chooser.choose(PEERS[0], LARGE, most_bytes=1)] += 1
        chooser.measured(PEERS[0], coding, seconds[coding])
    assert HALF not in chosen
    assert chosen[usual] > 0.9 * chosen.total()
    assert EncodingChooser(CodecChoice.BF16).choose(PEERS[0], LARGE, most_bytes=1) == HALF


def test_over_a_slow_link_no_exchange_is_spent_on_measuring_more_bits(chooser: EncodingChooser) -> None:
    assert [exchange(chooser, peer, FAR) for peer in PEERS] == [EIGHTH] * 7


def test_four_bits_are_used_only_once_where_eight_are_fast(chooser: EncodingChooser) -> None:
    fast = {HALF: 0.4, QUARTER: 0.2, EIGHTH: 0.1}
    chosen = Counter(exchange(chooser, peer, fast) for _ in range(2 * TRY_AGAIN) for peer in PEERS)
    assert chosen[QUARTER] > 0.9 * chosen.total()
    assert chosen[EIGHTH] == 1


def test_each_peer_gets_the_encoding_that_is_fastest_with_it(chooser: EncodingChooser) -> None:
    near, far = Counter[Encoding](), Counter[Encoding]()
    for _ in range(4 * TRY_AGAIN):
        near[exchange(chooser, PEERS[0], NEAR)] += 1
        far[exchange(chooser, PEERS[1], FAR)] += 1
    assert near[HALF] > 0.9 * (near.total() - TRY_AGAIN), "until its first trial, it relies on the far peer's time"
    assert far[EIGHTH] > 0.9 * far.total()


def test_other_encodings_are_tried_again_from_time_to_time(chooser: EncodingChooser) -> None:
    chosen = [exchange(chooser, PEERS[0], FAR) for _ in range(4 * TRY_AGAIN + 1)]
    assert Counter(chosen) == {EIGHTH: 4 * TRY_AGAIN - 3, QUARTER: 4}
    chosen = [exchange(chooser, PEERS[0], NEAR) for _ in range(20 * TRY_AGAIN)]
    assert Counter(chosen[-TRY_AGAIN:]).most_common(1)[0][0] == HALF


@pytest.mark.parametrize(("seconds", "passes"), [(NEAR, [EXACT] * 3), (FAR, [*FINAL_PASSES, EXACT])])
def test_final_models_are_sent_exactly_or_else_after_two_cheaper_attempts(chooser, seconds, passes) -> None:
    for _ in range(3):
        exchange(chooser, PEERS[0], seconds)
    assert [chooser.choose_final(PEERS[0], LARGE, before) for before in range(3)] == passes


@pytest.mark.parametrize(("trial_s", "final"), [(1.3, FINAL_PASSES[0]), (0.1, EXACT)], ids=["lucky", "fast"])
def test_a_lucky_trial_of_eight_bits_does_not_make_a_slow_link_send_fp32(chooser, trial_s, final) -> None:
    chooser.measured(PEERS[0], EIGHTH, 2.0)
    chooser.measured(PEERS[0], QUARTER, trial_s)
    assert chooser.choose_final(PEERS[0], LARGE, 0) == final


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
    assert GridChooser(distances, 8).grid(0) == grid


def test_one_odd_chunk_does_not_change_the_step_of_the_next_but_two_do() -> None:
    distances = ChunkDistances(3)
    for index in range(3):
        distances.compared(index, 127.0, 1.0)
    grids, exponents = GridChooser(distances, 8), []
    for index in range(3):
        exponents.append(grids.grid(index).exponent)
        grids.answered(index, 1024 * 127.0 + 1)
    assert exponents == [1, 1, 11]


def test_a_chunk_whose_codes_did_not_fit_gets_wider_ones_and_then_is_sent_by_its_values() -> None:
    distances = ChunkDistances(1)
    distances.missed(0, Grid(8, 1))
    assert GridChooser(distances, 8).grid(0) == Grid(8, 3)
    distances.missed(0, Grid(8, 3))
    assert GridChooser(distances, 8).grid(0) is None
    distances.compared(0, 127.0, 1.0)
    assert GridChooser(distances, 8).grid(0) == Grid(8, 1)


def test_a_peers_huge_step_does_not_become_this_nodes() -> None:
    distances = ChunkDistances(1)
    distances.compared(0, 0.1, 1.0)
    distances.missed(0, Grid(4, 90))
    assert GridChooser(distances, 4).grid(0) is None


def test_eight_bits_are_tried_if_only_the_pieces_of_the_first_exchange_may_have_been_slow(chooser) -> None:
    peer = NodeId("peer", 1)
    chooser.measured(peer, EIGHTH, 0.6)
    assert chooser.choose(peer, SMALL_ELEMENTS + 1, most_bytes=1) == QUARTER
