"""A chunk far larger than expected is refused, and none moves a model by more than the bound."""

from __future__ import annotations

import math
import struct

import pytest
from hypothesis import given
from hypothesis import strategies as st

from adpsgd_node.core.exchange.chunk_check import (
    JUMP,
    LEAST_SCALE,
    MAX_GUARD_BYTES,
    MAX_GUARDED_PEERS,
    STEADY_EXCHANGES,
    ChunkCheck,
    ChunkShape,
    Guard,
    NormJump,
    Norms,
    respects_bound,
    scale_for,
    stricter_bound,
)
from adpsgd_node.core.tensor import Segment
from adpsgd_node.errors import WireError
from adpsgd_node.ids import NodeId

ADA = NodeId("ada", 1)
BOB = NodeId("bob", 1)
WEIGHTS = ChunkShape(10_000, Segment.PARAMETERS)


def _norms(mine: float, theirs: float) -> Norms:
    return Norms(mine, theirs, abs(mine - theirs))


def _watching(*own: float) -> Guard:
    """Return a guard over chunks that have long had these norms."""
    guard = Guard([WEIGHTS] * len(own))
    for _ in range(STEADY_EXCHANGES):
        for index, norm in enumerate(own):
            assert guard.check_norm(BOB, index, _norms(norm, norm)) is None
    return guard


def test_chunk_beyond_both_references_is_refused_with_its_ratio_and_does_not_become_the_measure() -> None:
    guard = _watching(2.0)
    assert guard.check_norm(ADA, 0, _norms(2.0, 0.0)) is None
    assert guard.check_norm(ADA, 0, _norms(2.0, 2.0 * JUMP)) is None
    assert [guard.check_norm(BOB, 0, _norms(2.0, 200.0)) for _ in range(3)] == [NormJump(100.0)] * 3


def test_chunk_that_is_usual_for_its_peer_is_accepted_although_ours_has_shrunk_until_that_boot_is_over() -> None:
    guard = _watching(2.0)
    assert guard.check_norm(ADA, 0, _norms(2.0, 19.0)) is None
    assert guard.check_norm(ADA, 0, _norms(0.01, 19.0)) is None
    assert guard.check_norm(BOB, 0, _norms(0.001, 500.0)) == NormJump(250.0), "its own history is what counts"
    guard.forget(ADA)
    assert guard.check_norm(ADA, 0, _norms(0.1, 19.0)) == NormJump(pytest.approx(190.0))


def test_zero_chunk_may_grow_to_what_the_rest_of_the_model_has() -> None:
    guard = _watching(3.0, 0.0)
    average = math.sqrt(3.0**2 / 2)
    assert guard.check_norm(ADA, 1, _norms(0.0, 0.99 * average)) is None
    assert isinstance(guard.check_norm(BOB, 1, _norms(0.0, 1.01 * average)), NormJump)


def test_buffers_are_not_measured_by_parameters() -> None:
    """Running variances may be thousands of times larger than weights."""
    guard = Guard([WEIGHTS, ChunkShape(100, Segment.BUFFERS)])
    for _ in range(STEADY_EXCHANGES):
        guard.check_norm(BOB, 0, _norms(3.0, 3.0))
        guard.check_norm(BOB, 1, _norms(50_000.0, 50_000.0))
    assert guard.check_norm(ADA, 0, _norms(3.0, 300.0)) == NormJump(100.0)


def test_few_values_may_all_be_larger_than_the_model_is_on_average() -> None:
    guard = Guard([WEIGHTS, ChunkShape(1, Segment.PARAMETERS)])
    for _ in range(STEADY_EXCHANGES):
        guard.check_norm(BOB, 0, _norms(5.0, 5.0))
        guard.check_norm(BOB, 1, _norms(1e-4, 1e-4))
    assert guard.check_norm(ADA, 1, _norms(1e-4, 0.3)) is None, "one bias, of a size that others have too"


def test_large_chunk_is_put_off_until_the_place_is_watched_and_held_against_its_peer_then() -> None:
    """A node that has just joined meets an offender first."""
    guard = Guard([WEIGHTS])
    verdicts = [guard.check_norm(ADA, 0, _norms(2.0, 200.0)) for _ in range(STEADY_EXCHANGES + 1)]
    assert verdicts == [*[NormJump(100.0, watched=False)] * (STEADY_EXCHANGES - 1), *[NormJump(100.0)] * 2]


def test_node_that_is_behind_at_the_start_catches_up_by_its_own_steps() -> None:
    """A model that begins near zero, and a peer that is some steps ahead."""
    guard, verdicts = Guard([WEIGHTS]), []
    for mine, theirs in ((0.05, 0.9), (0.08, 0.92), (0.11, 0.94), (0.4, 0.95), (0.6, 0.96), (0.7, 0.97)):
        verdicts.append(guard.check_norm(ADA, 0, _norms(mine, theirs)))
    assert [verdict is None for verdict in verdicts] == [False, False, True, True, True, True]
    assert not any(verdict.watched for verdict in verdicts if verdict is not None)


def test_node_that_is_behind_at_the_start_believes_a_second_peer_that_shows_the_like() -> None:
    guard = Guard([WEIGHTS])
    assert guard.check_norm(ADA, 0, _norms(0.05, 0.9)) == NormJump(pytest.approx(18.0), watched=False)
    assert guard.check_norm(ADA, 0, _norms(0.05, 0.9)) is not None, "the same peer bears nothing out"
    assert guard.check_norm(BOB, 0, _norms(0.05, 1.1)) is None


def test_two_peers_with_unlike_norms_bear_nothing_out() -> None:
    guard = Guard([WEIGHTS])
    for peer, norm in ((ADA, 200.0), (BOB, 2000.0), (ADA, 200.0)):
        assert isinstance(guard.check_norm(peer, 0, _norms(2.0, norm)), NormJump)


def test_model_that_is_all_zero_has_no_measure_and_refuses_nothing() -> None:
    assert Guard([WEIGHTS]).check_norm(ADA, 0, _norms(0.0, 5.0)) is None
    assert _watching(0.0).check_norm(ADA, 0, _norms(0.0, 1e9)) is None


@pytest.mark.parametrize("factor", [1.5, 3.0])
def test_nothing_is_held_against_a_peer_while_the_own_norm_still_grows(factor: float) -> None:
    guard, mine = Guard([WEIGHTS]), 1e-3
    for _ in range(STEADY_EXCHANGES + 3):
        verdict = guard.check_norm(ADA, 0, _norms(mine, 1000 * mine))
        assert verdict == NormJump(pytest.approx(1000), watched=False)
        mine *= factor


def test_watch_once_begun_never_ends() -> None:
    guard = _watching(1.0)
    assert guard.check_norm(ADA, 0, _norms(9.0, 9.0)) is None
    assert isinstance(guard.check_norm(ADA, 0, _norms(1.0, 500.0)), NormJump)


@pytest.mark.parametrize("odd", [math.inf, math.nan])
def test_norms_that_overflow_leave_no_trace(odd: float) -> None:
    guard = _watching(2.0)
    guard.check_norm(ADA, 0, Norms(odd, 1.0, odd))
    assert guard.check_norm(BOB, 0, _norms(2.0, 200.0)) == NormJump(100.0)


def test_memory_is_bounded_in_peers_and_in_bytes() -> None:
    guard = Guard([WEIGHTS])
    for number in range(MAX_GUARDED_PEERS + 5):
        guard.check_norm(NodeId(f"n{number}", 1), 0, _norms(1.0, 1.0))
    assert guard.peers() == MAX_GUARDED_PEERS
    huge = Guard([WEIGHTS] * (1 << 20))
    for number in range(8):
        huge.check_norm(NodeId(f"n{number}", 1), 0, _norms(1.0, 1.0))
    assert huge.peers() * 4 * (1 << 20) <= MAX_GUARD_BYTES


sizes = st.floats(0, 2.0**60, width=32)


@pytest.mark.parametrize(
    ("bound", "norms", "scale"),
    [
        (0.5, Norms(4.0, 8.0, 10.0), pytest.approx(0.5 * 4 / 10)),
        (0.5, Norms(8.0, 4.0, 10.0), pytest.approx(0.5 * 4 / 10)),  # the smaller side's norm counts
        (0.5, Norms(4.0, 8.0, 2.0), 1.0),  # close enough
        (0.5, Norms(4.0, 8.0, 0.0), 1.0),
        (0.5, Norms(0.0, 0.0, 0.0), 1.0),
        (0.0, Norms(0.0, 8.0, 8.0), 1.0),  # no bound
        (0.5, Norms(0.0, 8.0, 8.0), LEAST_SCALE),  # a zero side moves by next to nothing
    ],
)
def test_scale_follows_the_formula(bound: float, norms: Norms, scale: float) -> None:
    assert scale_for(bound, norms) == scale
    assert respects_bound(scale_for(bound, norms), bound, norms)


@given(sizes, sizes, sizes, st.floats(0.01, 1.0))
def test_scale_is_a_float32_above_zero_that_keeps_its_bound(
    mine: float, theirs: float, distance: float, bound: float
) -> None:
    norms = Norms(mine, theirs, distance)
    scale = scale_for(bound, norms)
    assert 0.0 < scale <= 1.0
    assert struct.unpack("<f", struct.pack("<f", scale)) == (scale,)
    assert respects_bound(scale, bound, norms)


def test_scale_that_moves_more_than_the_bound_is_noticed() -> None:
    assert [respects_bound(scale, 0.5, Norms(4.0, 8.0, 10.0)) for scale in (0.2, 0.21, 1.0)] == [True, False, False]


def test_stricter_bound_holds_and_zero_is_none() -> None:
    assert stricter_bound(0.5, 0.25) == 0.25
    assert stricter_bound(0.0, 0.25) == 0.25
    assert stricter_bound(0.5, 0.0) == 0.5
    assert stricter_bound(0.0, 0.0) == 0.0


def _chunk_check(bound: float) -> ChunkCheck:
    return ChunkCheck(Guard([ChunkShape(100, Segment.PARAMETERS)]), ADA, bound)


def test_responder_keeps_the_bound_of_the_initiator_too() -> None:
    chunk_check = _chunk_check(0.5)
    chunk_check.tighten(0.1)
    assert chunk_check.propose(0, Norms(4.0, 8.0, 10.0)) == pytest.approx(0.04)


def test_initiator_uses_the_scale_it_is_told_and_refuses_one_beyond_its_bound() -> None:
    assert _chunk_check(0.5).check(0, Norms(4.0, 8.0, 10.0), 0.125) == 0.125
    with pytest.raises(WireError, match="scale 0.25"):
        _chunk_check(0.5).check(0, Norms(4.0, 8.0, 10.0), 0.25)


def test_jump_is_refused_before_anything_is_scaled() -> None:
    chunk_check = _chunk_check(0.5)
    for _ in range(8):
        chunk_check.propose(0, Norms(1.0, 1.0, 0.0))
    assert chunk_check.propose(0, Norms(1.0, 100.0, 99.0)) == NormJump(100.0)
    assert chunk_check.check(0, Norms(1.0, 100.0, 99.0), 1.0) == NormJump(100.0), "a jump, not a breach of the bound"
