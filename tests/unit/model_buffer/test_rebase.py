"""Rebasing `received`: fp32 keeps its precision, and no reader, kill or absent trainer changes the view."""

from __future__ import annotations

import errno
import itertools
import math
import os
from functools import partial
from unittest.mock import Mock

import numpy as np
import pytest

import adpsgd_node.kernels.by_numpy as arithmetic
import adpsgd_node.model_buffer.shared as applier_module
from adpsgd_node.core.tensor import Segment, TensorSpec
from adpsgd_node.model_buffer.layout import Layout
from adpsgd_node.model_buffer.shared import REBASE_CHECK_WRITES, REBASE_NORM_RATIO, DeltaApplier, SharedModelBuffer
from support.exact_view import exact_view
from support.interruption import before_line, run_until_line

SMALL = Layout.build([TensorSpec("w", (40,), "float32", Segment.PARAMETERS)], 64)
CHUNKS = range(len(SMALL.chunks))
LARGE_DELTA = 1e6
ROUNDS = 8192


@pytest.fixture
def two_blocks_a_chunk(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(applier_module, "BLOCK_ELEMENTS", 8)
    monkeypatch.setattr(applier_module, "kernels", arithmetic.NumpyKernels())


def whole(seed: int) -> np.ndarray:
    """Small whole numbers: every sum is exact, so nothing less than equality is asked for."""
    return np.random.default_rng(seed).integers(-8, 9, SMALL.elements).astype(np.float32)


def add(model_buffer: SharedModelBuffer, values: np.ndarray) -> None:
    for chunk, (start, stop) in enumerate(SMALL.chunks):
        model_buffer.add_delta(chunk, values[start:stop])


def read(model_buffer: SharedModelBuffer) -> np.ndarray:
    scratch = np.empty(SMALL.elements, np.float32)
    return np.concatenate([model_buffer.read_view(chunk, scratch).copy() for chunk in CHUNKS])


def amid_a_rebase() -> SharedModelBuffer:
    """Chunk 1 is being rebased, with something pending in both buffers of `received`; its second rebase."""
    model_buffer = SharedModelBuffer.create(SMALL)
    model_buffer.live[:] = whole(1)
    for seed in (2, 3):
        assert model_buffer.rebase(1)
        add(model_buffer, whole(seed))
        DeltaApplier(model_buffer).apply_deltas()
    add(model_buffer, whole(4))
    assert model_buffer.rebase(1)
    add(model_buffer, whole(5))
    return model_buffer


EXPECTED = whole(1) + whole(2) + whole(3) + whole(4) + whole(5)


def test_the_view_stays_the_same_through_a_rebase_and_the_application_that_completes_it() -> None:
    model_buffer = amid_a_rebase()
    assert [model_buffer.rebasing(chunk) for chunk in CHUNKS] == [False, True, False]
    assert np.array_equal(read(model_buffer), EXPECTED)
    assert np.array_equal(exact_view(model_buffer), EXPECTED)
    DeltaApplier(model_buffer).apply_deltas()
    assert not model_buffer.rebasing(1)
    assert model_buffer.pending_count() == 0
    assert np.array_equal(model_buffer.live, EXPECTED)
    received, applied = model_buffer.published(1)
    assert np.array_equal(received[16:32], whole(5)[16:32]), "the new sum began from zero"
    assert np.array_equal(applied[16:32], whole(5)[16:32])


def test_a_rebase_without_a_delta_is_followed_by_the_trainer_too() -> None:
    model_buffer = SharedModelBuffer.create(SMALL)
    assert model_buffer.rebase(2)
    assert model_buffer.has_pending(2)
    assert DeltaApplier(model_buffer).apply_deltas() == 1
    assert not model_buffer.rebasing(2)


def test_a_rebase_that_begins_while_a_chunk_is_applied_is_completed_by_the_next_application() -> None:
    class DaemonRebasesMeanwhile(DeltaApplier):
        def _apply_received(self, chunk: int) -> None:
            super()._apply_received(chunk)
            if model_buffer.rebase(chunk):
                add(model_buffer, whole(7))

    model_buffer = SharedModelBuffer.create(SMALL)
    add(model_buffer, whole(6))
    DaemonRebasesMeanwhile(model_buffer).apply_deltas()
    assert np.array_equal(read(model_buffer), whole(6) + 3 * whole(7))
    DeltaApplier(model_buffer).apply_deltas()
    assert np.array_equal(model_buffer.live, whole(6) + 3 * whole(7))
    assert not any(model_buffer.rebasing(chunk) for chunk in CHUNKS)


@pytest.mark.usefixtures("two_blocks_a_chunk")
def test_a_kill_before_any_line_of_the_application_that_completes_a_rebase_loses_and_doubles_nothing() -> None:
    ended, ordinal = False, 0
    while not ended:
        model_buffer = amid_a_rebase()
        ended = run_until_line(DeltaApplier(model_buffer).apply_deltas, ordinal, applier_module, arithmetic)
        again = DeltaApplier(model_buffer)
        model_buffer.recover()
        assert np.array_equal(exact_view(model_buffer), EXPECTED), f"killed before line event {ordinal}"
        assert np.array_equal(read(model_buffer), EXPECTED)
        again.apply_deltas()
        assert np.array_equal(model_buffer.live, EXPECTED)
        assert not model_buffer.rebasing(1)
        ordinal += 1
    assert ordinal > 80


@pytest.mark.parametrize(("buffers", "received_buffer"), list(itertools.product(range(4), range(2))))
def test_recovery_keeps_the_view_of_a_model_buffer_left_with_any_buffers_even_if_killed(
    buffers: int, received_buffer: int
) -> None:
    ended, ordinal = False, 0
    while not ended:
        model_buffer = SharedModelBuffer.create(SMALL)
        vectors = [model_buffer.live, *model_buffer.received_buffers, *model_buffer.applied_buffers]
        for seed, vector in enumerate(vectors):
            vector[:] = whole(seed)
        model_buffer.buffers[0], model_buffer.received_buffer[0] = buffers, received_buffer
        model_buffer.version[:] = 1
        left = exact_view(model_buffer)
        ended = run_until_line(model_buffer.recover, ordinal, applier_module)
        assert np.array_equal(exact_view(model_buffer), left), f"killed before line event {ordinal}"
        model_buffer.recover()
        assert np.array_equal(exact_view(model_buffer), left)
        DeltaApplier(model_buffer).apply_deltas()
        assert np.array_equal(model_buffer.live, left)
        ordinal += 1


@pytest.mark.usefixtures("two_blocks_a_chunk")
def test_a_view_is_right_whenever_the_trainer_completes_a_rebase_while_it_is_read() -> None:
    def read_into(seen: list[np.ndarray], model_buffer: SharedModelBuffer) -> None:
        seen.append(model_buffer.read_view(1, np.full(16, np.nan, np.float32)))

    came_to_it, ordinal = True, 0
    while came_to_it:
        model_buffer = amid_a_rebase()
        seen: list[np.ndarray] = []
        work = partial(read_into, seen, model_buffer)
        came_to_it = before_line(work, ordinal, DeltaApplier(model_buffer).apply_deltas, applier_module)
        assert np.array_equal(seen[0], EXPECTED[16:32]), f"completed before line event {ordinal}"
        ordinal += 1
    assert ordinal > 10


def test_pages_of_a_buffer_that_is_done_with_are_given_back() -> None:
    layout = Layout.build([TensorSpec("w", (1 << 18,), "float32", Segment.PARAMETERS)], 1 << 18)
    model_buffer = SharedModelBuffer.create(layout)
    ones = np.ones(1 << 16, np.float32)

    def held_bytes() -> int:
        return 512 * os.fstat(model_buffer.fd).st_blocks

    for _ in range(3):
        for chunk in range(4):
            model_buffer.live[:] += 1
            model_buffer.add_delta(chunk, ones)
        DeltaApplier(model_buffer).apply_deltas()
    least = held_bytes()
    for number in range(1, 4):
        for chunk in range(4):
            assert model_buffer.rebase(chunk)
            model_buffer.add_delta(chunk, ones)
        DeltaApplier(model_buffer).apply_deltas()
        for chunk in range(4):
            model_buffer.add_delta(chunk, ones)
        DeltaApplier(model_buffer).apply_deltas()
        assert held_bytes() <= least
        assert (model_buffer.live == 12 + 3 + 2 * number).all()


def test_released_buffer_reads_as_zeros_where_the_kernel_cannot_take_pages_back(monkeypatch) -> None:
    model_buffer = SharedModelBuffer.create(
        Layout.build([TensorSpec("w", (1 << 17,), "float32", Segment.PARAMETERS)], 1 << 18)
    )
    spare = model_buffer.received_buffers[1]
    spare[:] = 1
    monkeypatch.setattr(
        model_buffer, "_mapping", Mock(**{"madvise.side_effect": OSError(errno.ENOSYS, "as in gVisor")})
    )
    model_buffer.release_pages(spare, 0)
    assert spare.tolist() == [0] * (1 << 16) + [1] * (1 << 16)


def test_a_chunk_is_rebased_when_its_sum_of_deltas_dwarfs_live_and_no_other() -> None:
    model_buffer = SharedModelBuffer.create(SMALL)
    model_buffer.live[:] = 1
    for chunk, size in enumerate([REBASE_NORM_RATIO * 0.9, REBASE_NORM_RATIO * 1.1, -REBASE_NORM_RATIO * 1.1]):
        for _ in range(REBASE_CHECK_WRITES):
            assert not model_buffer.rebasing(chunk)
            model_buffer.add_delta(chunk, np.full(16, size / REBASE_CHECK_WRITES, np.float32))
    assert [model_buffer.rebasing(chunk) for chunk in CHUNKS] == [False, True, True]


@pytest.mark.parametrize("live", [np.nan, np.inf])
def test_a_chunk_whose_live_is_not_finite_is_left_alone(live: float) -> None:
    model_buffer = SharedModelBuffer.create(SMALL)
    model_buffer.live[:] = live
    for _ in range(REBASE_CHECK_WRITES):
        model_buffer.add_delta(0, np.full(16, LARGE_DELTA, np.float32))
    assert not model_buffer.rebasing(0)


def test_without_a_trainer_a_chunk_is_rebased_once_and_nothing_is_lost() -> None:
    model_buffer = SharedModelBuffer.create(SMALL)
    model_buffer.live[:] = 1
    turns = 0
    for _ in range(6 * REBASE_CHECK_WRITES):
        before = int(model_buffer.received_buffer[0])
        model_buffer.add_delta(0, np.full(16, 1024, np.float32))
        turns += before != model_buffer.received_buffer[0]
    assert turns == 1
    assert not model_buffer.rebase(0)
    total = 1 + 6 * REBASE_CHECK_WRITES * 1024
    assert model_buffer.read_view(0, np.empty(16, np.float32)).tolist() == [total] * 16
    trainer = DeltaApplier(model_buffer)
    model_buffer.recover()
    trainer.apply_deltas()
    assert model_buffer.live[:16].tolist() == [total] * 16
    assert not model_buffer.rebasing(0)


def test_a_chunk_that_outgrows_live_again_is_rebased_again() -> None:
    model_buffer = SharedModelBuffer.create(SMALL)
    model_buffer.live[:] = 1
    turns = []
    for _ in range(4 * REBASE_CHECK_WRITES):
        before = int(model_buffer.received_buffer[0])
        model_buffer.add_delta(0, np.full(16, 512, np.float32))
        turns += [int(model_buffer.received_buffer[0])] if before != model_buffer.received_buffer[0] else []
        DeltaApplier(model_buffer).apply_deltas()
        model_buffer.live[:16] -= 512
    assert turns == [1, 0, 1, 0]
    assert model_buffer.live[:16].tolist() == [1] * 16


def worst_error(rebase_norm_ratio: float) -> tuple[float, float]:
    """Pile deltas up to thousands of times the norm of `live`, its own steps taking them away again; then cancel them.

    Returns the worst |view - exact| / |live| and the largest |received| / |live|.
    """
    rng = np.random.default_rng(5)
    model_buffer = SharedModelBuffer.create(SMALL)
    model_buffer.rebase_norm_ratio = rebase_norm_ratio
    model_buffer.live[:] = rng.standard_normal(SMALL.elements)
    norm = np.linalg.norm(model_buffer.live)
    exact = model_buffer.live.astype(np.float64)
    trainer = DeltaApplier(model_buffer)
    direction = rng.uniform(0.5, 1.5, SMALL.elements)
    worst = largest = 0.0
    for number in range(ROUNDS):
        sign = 1 if number < ROUNDS // 2 else -1
        delta = (sign * direction * rng.uniform(0.9, 1.1, SMALL.elements)).astype(np.float32)
        add(model_buffer, delta)
        exact += delta
        worst = max(worst, float(np.linalg.norm(read(model_buffer) - exact) / norm))
        trainer.apply_deltas()
        before = model_buffer.live.astype(np.float64)
        model_buffer.live -= delta
        exact += model_buffer.live - before
        largest = max(largest, *(float(np.linalg.norm(buffer) / norm) for buffer in model_buffer.received_buffers))
    return worst, largest


def test_deltas_that_pile_up_and_cancel_keep_their_precision_only_with_rebase() -> None:
    """A sum of thousands resolves 2^-12 of `live`, one of 512 at most 2^-15; the rest is chance over 8192 roundings."""
    error, largest = worst_error(REBASE_NORM_RATIO)
    assert largest < 2 * REBASE_NORM_RATIO
    assert error < 1e-3
    error, largest = worst_error(math.inf)
    assert largest > 1000
    assert error > 5e-3
