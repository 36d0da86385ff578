from __future__ import annotations

import os

import numpy as np
import pytest

from adpsgd_node.core.tensor import Segment, TensorSpec
from adpsgd_node.errors import ModelBufferError
from adpsgd_node.model_buffer.base import BLOCK_ELEMENTS
from adpsgd_node.model_buffer.layout import Layout
from adpsgd_node.model_buffer.shared import APPLIED_BUFFER, SharedModelBuffer


def layout(elements: int = 40, chunk_bytes: int = 64, dtype: str = "float32") -> Layout:
    return Layout.build([TensorSpec("w", (elements,), dtype, Segment.PARAMETERS)], chunk_bytes)


def test_both_processes_see_one_memory() -> None:
    daemon = SharedModelBuffer.create(layout())
    trainer = SharedModelBuffer.attach(os.dup(daemon.fd), layout())
    trainer.live[:] = 3
    daemon.add_delta(1, np.full(16, 0.5, np.float32))
    trainer.header.step = 12
    assert daemon.live.tolist() == [3.0] * 48
    assert trainer.received[16:32].tolist() == [0.5] * 16
    assert daemon.header.step == 12
    assert [trainer.has_pending(chunk) for chunk in range(3)] == [False, True, False]
    assert trainer.pending_count() == 1


def test_the_view_of_a_applied_chunk_is_live_itself() -> None:
    model_buffer = SharedModelBuffer.create(layout())
    scratch = np.zeros(16, np.float32)
    model_buffer.live[:] = 2
    assert np.shares_memory(model_buffer.read_view(0, scratch), model_buffer.live)
    model_buffer.add_delta(0, np.ones(16, np.float32))
    view = model_buffer.read_view(0, scratch)
    assert np.shares_memory(view, scratch)
    assert view.tolist() == [3.0] * 16


def test_the_view_of_a_chunk_longer_than_a_block_is_complete() -> None:
    model_buffer = SharedModelBuffer.create(layout(3 * BLOCK_ELEMENTS + 5, 1 << 20))
    rng = np.random.default_rng(0)
    model_buffer.live[:] = rng.standard_normal(model_buffer.live.size, np.float32)
    delta = rng.standard_normal(model_buffer.live.size, np.float32)
    model_buffer.add_delta(0, delta)
    view = model_buffer.read_view(0, np.zeros(delta.size, np.float32))
    assert np.array_equal(view, delta + model_buffer.live)


@pytest.mark.parametrize("buffers", [0, APPLIED_BUFFER])
def test_the_view_is_taken_from_the_published_buffers(buffers: int) -> None:
    model_buffer = SharedModelBuffer.create(layout())
    model_buffer.live[:] = 1
    model_buffer.applied_buffers[0][:], model_buffer.applied_buffers[1][:] = 2, 20
    model_buffer.add_delta(2, np.full(16, 100, np.float32))
    model_buffer.buffers[2] = buffers
    expected = 1 + 100 - (20 if buffers & APPLIED_BUFFER else 2)
    assert model_buffer.read_view(2, np.zeros(16, np.float32)).tolist() == [expected] * 16
    model_buffer.recover()
    assert model_buffer.buffers.tolist() == [0, 0, 0]
    assert model_buffer.read_view(2, np.zeros(16, np.float32)).tolist() == [expected] * 16


def test_a_model_buffer_of_another_size_or_schema_is_refused() -> None:
    daemon = SharedModelBuffer.create(layout(40))
    with pytest.raises(ModelBufferError, match="still holds another model"):
        SharedModelBuffer.attach(os.dup(daemon.fd), layout(100_000))
    with pytest.raises(ModelBufferError, match="another model"):
        SharedModelBuffer.attach(os.dup(daemon.fd), layout(dtype="bfloat16"))


def test_nobody_can_shrink_the_model_buffer_under_the_other_process() -> None:
    daemon = SharedModelBuffer.create(layout())
    with pytest.raises(OSError, match="not permitted"):
        os.ftruncate(daemon.fd, 0)


def test_arrays_stay_usable_after_close() -> None:
    model_buffer = SharedModelBuffer.create(layout())
    live = model_buffer.live
    model_buffer.close()
    model_buffer.close()
    live[:] = 1
    assert live.sum() == 48
