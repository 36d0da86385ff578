"""Applying deltas, and what a kill in the middle of it may do: nothing."""

from __future__ import annotations

import os
import signal

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import adpsgd_node.kernels.by_numpy as arithmetic
import adpsgd_node.model_buffer.shared as applier_module
from adpsgd_node.core.tensor import Segment, TensorSpec
from adpsgd_node.kernels import Kernels, available
from adpsgd_node.model_buffer.layout import Layout
from adpsgd_node.model_buffer.shared import APPLIED_BUFFER, DeltaApplier, SharedModelBuffer
from support.exact_view import exact_view
from support.interruption import Interrupted, run_until_line

pytestmark = pytest.mark.extended

SMALL = Layout.build([TensorSpec("w", (40,), "float32", Segment.PARAMETERS)], 64)


@pytest.fixture
def two_blocks_a_chunk(monkeypatch: pytest.MonkeyPatch) -> None:
    """Apply so few elements at once, and in Python, line by line."""
    monkeypatch.setattr(applier_module, "BLOCK_ELEMENTS", 8)
    monkeypatch.setattr(applier_module, "kernels", arithmetic.NumpyKernels())


def deltas(chunk: int, seed: int) -> np.ndarray:
    start, stop = SMALL.chunks[chunk]
    # Small integers: every sum is exact, so conservation can be asked for bit by bit.
    return np.random.default_rng(seed).integers(-8, 8, stop - start).astype(np.float32)


def test_applying_moves_all_received_deltas_into_live() -> None:
    model_buffer = SharedModelBuffer.create(SMALL)
    model_buffer.live[:] = 5
    model_buffer.add_delta(0, deltas(0, 1))
    model_buffer.add_delta(2, deltas(2, 2))
    assert DeltaApplier(model_buffer).apply_deltas() == 2
    assert np.array_equal(model_buffer.live, 5 + model_buffer.received)
    assert np.array_equal(model_buffer.applied, model_buffer.received)
    assert model_buffer.pending_count() == 0
    model_buffer.received[:] += 1  # no version moves
    assert DeltaApplier(model_buffer).apply_deltas() == 0
    assert DeltaApplier(model_buffer).apply_deltas(force=True) == 3
    assert np.array_equal(model_buffer.live, 5 + model_buffer.received)


def test_a_delta_that_arrives_during_an_application_is_applied_next_time() -> None:
    class DaemonWritesMeanwhile(DeltaApplier):
        def _apply_received(self, chunk: int) -> None:
            super()._apply_received(chunk)
            model_buffer.add_delta(0, deltas(0, 3))

    model_buffer = SharedModelBuffer.create(SMALL)
    model_buffer.add_delta(0, deltas(0, 1))
    DaemonWritesMeanwhile(model_buffer).apply_deltas()
    assert model_buffer.has_pending(0)
    DeltaApplier(model_buffer).apply_deltas()
    assert np.array_equal(model_buffer.live, model_buffer.received)


@pytest.mark.usefixtures("two_blocks_a_chunk")
def test_a_kill_before_any_line_of_an_application_loses_and_doubles_nothing() -> None:
    ended, ordinal = False, 0
    while not ended:
        model_buffer = SharedModelBuffer.create(SMALL)
        model_buffer.live[:] = np.arange(48)
        for chunk in range(3):
            model_buffer.add_delta(chunk, deltas(chunk, chunk))
        ended = run_until_line(DeltaApplier(model_buffer).apply_deltas, ordinal, applier_module, arithmetic)
        again = DeltaApplier(model_buffer)
        model_buffer.recover()
        assert model_buffer.header.redo_commit == 0
        assert np.array_equal(model_buffer.live - model_buffer.applied, np.arange(48)), (
            f"killed before line event {ordinal}"
        )
        again.apply_deltas()
        assert np.array_equal(model_buffer.live, np.arange(48) + model_buffer.received)
        ordinal += 1
    assert ordinal > 50


@pytest.mark.usefixtures("two_blocks_a_chunk")
@pytest.mark.parametrize("torn", [0, 3, 8])
@pytest.mark.parametrize("array", ["live", "applied"])
def test_a_kill_in_the_middle_of_a_copy_is_mended(array: str, torn: int, monkeypatch: pytest.MonkeyPatch) -> None:
    def killed(live: np.ndarray, applied: np.ndarray, new_live: np.ndarray, new_applied: np.ndarray) -> None:
        if array == "applied":
            live[:] = new_live
            applied[:torn] = new_applied[:torn]
        else:
            live[:torn] = new_live[:torn]
        raise Interrupted

    monkeypatch.setattr(arithmetic, "apply_redo_log", killed)
    model_buffer = SharedModelBuffer.create(SMALL)
    model_buffer.live[:] = 7
    model_buffer.add_delta(1, deltas(1, 4))
    with pytest.raises(Interrupted):
        DeltaApplier(model_buffer).apply_deltas()
    model_buffer.recover()
    assert (model_buffer.live - model_buffer.applied).tolist() == [7.0] * 48


def test_a_kill_during_recovery_is_mended_by_the_next_recovery() -> None:
    ended, ordinal = False, 0
    while not ended:
        model_buffer = SharedModelBuffer.create(SMALL)
        model_buffer.live[:], model_buffer.live[:16] = 4, 9
        model_buffer.applied_buffers[0][:], model_buffer.applied_buffers[1][:] = 0, 5
        model_buffer.buffers[0] = APPLIED_BUFFER
        model_buffer.redo[0][:8], model_buffer.redo[1][:8] = 6, 2
        model_buffer.header.redo_commit, model_buffer.header.redo_elements = 16 + 1, 8
        ended = run_until_line(model_buffer.recover, ordinal, applier_module, arithmetic)
        model_buffer.recover()
        assert (model_buffer.live - model_buffer.applied).tolist() == [4.0] * 48
        assert model_buffer.live.tolist() == [9.0] * 16 + [6.0] * 8 + [4.0] * 24
        ordinal += 1
    assert ordinal > 10


@pytest.mark.parametrize("kernels", available(), ids=lambda each: each.name)
def test_killing_the_trainer_many_times_conserves_every_delta(
    kernels: Kernels, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(applier_module, "kernels", kernels)
    layout = Layout.build([TensorSpec("w", (100_000,), "float32", Segment.PARAMETERS)], 1 << 17)
    model_buffer = SharedModelBuffer.create(layout)
    model_buffer.live[:] = 3
    expected = np.full(layout.elements, 3.0)
    rng = np.random.default_rng(7)
    kills_while_applying = kills_while_rebasing = 0
    for _ in range(40):
        ready_read, ready_write = os.pipe()
        child = os.fork()
        if child == 0:
            try:
                trainer = DeltaApplier(model_buffer)
                model_buffer.recover()
                os.write(ready_write, b"r")
                while True:
                    trainer.apply_deltas(force=True)
            finally:
                os._exit(1)
        os.close(ready_write)
        assert os.read(ready_read, 1) == b"r"
        os.close(ready_read)
        for _ in range(int(rng.integers(1, 30))):
            chunk = int(rng.integers(len(layout.chunks)))
            start, stop = layout.chunks[chunk]
            delta = rng.integers(-4, 5, stop - start).astype(np.float32)
            model_buffer.add_delta(chunk, delta)
            expected[start:stop] += delta
            model_buffer.rebase(int(rng.integers(len(layout.chunks))))
        os.kill(child, signal.SIGKILL)
        os.waitpid(child, 0)
        kills_while_applying += model_buffer.header.redo_commit != 0
        kills_while_rebasing += any(model_buffer.rebasing(chunk) for chunk in range(len(layout.chunks)))
    survivor = DeltaApplier(model_buffer)
    model_buffer.recover()
    assert np.array_equal(exact_view(model_buffer), expected)
    survivor.apply_deltas(force=True)
    assert np.array_equal(model_buffer.live, expected)
    assert kills_while_applying > 0, "no kill came while deltas were applied: the test showed nothing"
    assert kills_while_rebasing > 0, "no kill fell into a rebase: the test showed less than it says"


EVENTS = st.lists(
    st.one_of(
        st.tuples(st.just("add"), st.integers(0, 2), st.integers(0, 1 << 30)),
        st.tuples(st.just("apply_deltas"), st.just(0), st.integers(0, 120)),
        st.tuples(st.just("step"), st.integers(0, 2), st.integers(-8, 8)),
        st.tuples(st.just("rebase"), st.integers(0, 2), st.just(0)),
    ),
    max_size=40,
)


@settings(max_examples=150, deadline=None)
@given(EVENTS)
def test_the_view_is_steps_plus_deltas_under_any_interleaving(events: list[tuple[str, int, int]]) -> None:
    """Applications of deltas are cut short before some line and recovered, as by a kill and a restart."""
    model_buffer = SharedModelBuffer.create(SMALL)
    expected = np.zeros(48, np.float32)
    scratch = np.zeros(16, np.float32)
    for kind, chunk, number in events:
        start, stop = SMALL.chunks[chunk]
        if kind == "add":
            model_buffer.add_delta(chunk, deltas(chunk, number))
            expected[start:stop] += deltas(chunk, number)
        elif kind == "step":
            model_buffer.live[start:stop] += number
            expected[start:stop] += number
        elif kind == "rebase":
            model_buffer.rebase(chunk)
        else:
            run_until_line(DeltaApplier(model_buffer).apply_deltas, number, applier_module, arithmetic)
            model_buffer.recover()
        view = np.concatenate([model_buffer.read_view(c, scratch).copy() for c in range(3)])
        assert np.array_equal(view, expected)
        assert np.array_equal(view, exact_view(model_buffer))
    DeltaApplier(model_buffer).apply_deltas()
    assert np.array_equal(model_buffer.live, expected)
    assert not any(model_buffer.rebasing(chunk) for chunk in range(3))
