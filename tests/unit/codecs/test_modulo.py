"""Tests of codes that tell how far two models lie apart, and nothing else."""

from __future__ import annotations

import zlib

import numpy as np
import pytest

from adpsgd_node.codecs.modulo import Modulo, dither_table
from adpsgd_node.core.exchange.encoding import Grid
from adpsgd_node.errors import WireError

ELEMENTS = 10_001


def models(apart: float) -> tuple[np.ndarray, np.ndarray]:
    rng = np.random.default_rng(1)
    mine = rng.standard_normal(ELEMENTS).astype(np.float32)
    return mine, mine + rng.uniform(-apart, apart, ELEMENTS).astype(np.float32)


def exchanged(
    mine: np.ndarray, theirs: np.ndarray, grid: Grid, exchange_id: int = 1
) -> tuple[np.ndarray, np.ndarray, bool]:
    """Return both sides' deltas, and what the answering side says of the codes."""
    there = Modulo(grid, exchange_id, 3)
    others = there.encode(theirs).tobytes()
    here = Modulo(grid, exchange_id, 3, others)
    own = here.encode(mine).tobytes()
    deltas = np.zeros((2, len(mine)), np.float32)
    here.move(deltas[0], others, own, 1.0)
    there.move(deltas[1], own, others, 1.0)
    for delta, sums in (
        (deltas[0], here.compare(others, own, len(mine))),
        (deltas[1], there.compare(own, others, len(mine))),
    ):
        assert sums.distance_squared == pytest.approx(float(np.dot(delta, delta)), rel=1e-3)
        assert sums.largest == np.abs(delta).max()
    return deltas[0], deltas[1], here.check == there.check


@pytest.mark.parametrize(("bits", "exponent"), [(8, -6), (4, -2)])
def test_deltas_are_exact_opposites_and_within_a_unit_of_the_difference(bits: int, exponent: int) -> None:
    mine, theirs = models(apart=1.0)
    delta, opposite, right = exchanged(mine, theirs, Grid(bits, exponent))
    assert right
    np.testing.assert_array_equal(delta, -opposite)
    assert np.abs(delta - (theirs - mine)).max() <= 2.0**exponent * 1.001


@pytest.mark.parametrize("bits", [4, 8])
def test_deltas_are_opposites_even_where_codes_wrap_round_and_the_check_tells(bits: int) -> None:
    mine, theirs = models(apart=1.0)
    for far in range(1, 38):  # one value of ten thousand is enough
        almost = np.where(np.arange(ELEMENTS) == 257 * far, mine + 2.0 ** (bits - 6), mine).astype(np.float32)
        delta, opposite, right = exchanged(mine, almost, Grid(bits, -6))
        np.testing.assert_array_equal(delta, -opposite)
        assert not right
    delta, opposite, right = exchanged(mine, theirs, Grid(bits, -12))
    np.testing.assert_array_equal(delta, -opposite)
    assert not right


def test_rounding_gains_and_loses_nothing_on_average() -> None:
    mine, theirs = models(apart=0.01)  # far less than the unit
    total = np.zeros(ELEMENTS)
    count = 400
    for exchange_id in range(count):
        total += exchanged(mine, theirs, Grid(8, -4), exchange_id)[0]
    error = total / count - (theirs - mine)
    assert abs(error.mean()) < 2e-5
    assert np.abs(error).max() < 6 * np.sqrt(2.0**-4 * 0.01 / count)


def test_equal_models_stay_equal() -> None:
    mine, _ = models(apart=0.0)
    delta, _, right = exchanged(mine, mine.copy(), Grid(4, 0))
    assert right
    assert not delta.any()


@pytest.mark.parametrize(("bits", "expected"), [(8, 7), (4, 4)])
def test_codes_of_another_length_are_refused(bits: int, expected: int) -> None:
    mine = Modulo(Grid(bits, 0), 1, 1).encode(np.zeros(7, np.float32)).tobytes()
    assert len(mine) == expected
    answering = Modulo(Grid(bits, 0), 1, 1, bytes(expected + 1))
    with pytest.raises(WireError, match=f"expected {expected} bytes, got {expected + 1}"):
        answering.encode(np.zeros(7, np.float32))
    with pytest.raises(WireError, match=f"expected {expected} bytes, got {expected + 1}"):
        answering.compare(bytes(expected + 1), mine, 7)


def test_dither_has_each_level_once() -> None:
    table = dither_table()
    assert sorted(table >> 18) == list(range(len(table)))
    assert (table & 1).all()
    digest = zlib.crc32(table.astype("<u4").tobytes())
    assert digest == 2795559572, "both ends of an exchange need the same table, whatever their release"
