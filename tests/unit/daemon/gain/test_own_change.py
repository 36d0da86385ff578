"""A node's own change is what its steps have done, whatever exchanges have added meanwhile."""

from __future__ import annotations

import numpy as np
import pytest

from adpsgd_node.core.gain.signal import MAX_COORDINATES
from adpsgd_node.core.gain.vectors import cosine
from adpsgd_node.core.tensor import Segment, TensorSpec
from adpsgd_node.daemon.gain.own_change import OwnChange, sampled_parameters
from adpsgd_node.model_buffer import Layout, SharedModelBuffer, StagedModelBuffer

ALL = range(5)
LAYOUT = Layout.build(
    [
        TensorSpec("weight", (256,), "float32", Segment.PARAMETERS),
        TensorSpec("running_mean", (64,), "float32", Segment.BUFFERS),
    ],
    256,
)
STEP, OTHER = np.random.default_rng(0).normal(size=(2, 256)).astype(np.float32)


@pytest.fixture(params=[SharedModelBuffer, StagedModelBuffer])
def model_buffer(request):
    model_buffer = request.param.create(LAYOUT)
    yield model_buffer
    model_buffer.close()


def step(model_buffer, change) -> None:
    model_buffer.live[:256] += change
    model_buffer.live[256:] += 100  # running statistics are no result of the optimizer
    model_buffer.header.step += 1
    if isinstance(model_buffer, StagedModelBuffer):
        model_buffer._progress = [(model_buffer.header.step, 0)] * len(
            LAYOUT.chunks
        )  # as if the trainer had published all


def like(change: bytes, wanted) -> float:
    return cosine(change, np.rint(wanted / np.abs(wanted).max() * 127).astype(np.int8).tobytes())


def test_deltas_of_exchanges_are_left_out(model_buffer) -> None:
    own = OwnChange(model_buffer)
    assert own.measure(ALL) == b""
    step(model_buffer, STEP)
    model_buffer.add_delta_in_place(1, own.watching(1, lambda received: np.add(received, 50, out=received)))
    step(model_buffer, STEP)
    assert like(own.measure(ALL), STEP) == pytest.approx(1, abs=1e-3)
    assert own.interval_steps == 2


def test_without_a_step_the_last_change_is_sent_again(model_buffer) -> None:
    own = OwnChange(model_buffer)
    own.measure(ALL)
    step(model_buffer, STEP)
    assert own.measure(ALL) == own.measure(ALL) != b""
    step(model_buffer, OTHER)
    assert like(own.measure(ALL), OTHER) == pytest.approx(1, abs=1e-3)


def test_each_part_of_the_model_has_its_own_interval(model_buffer) -> None:
    own = OwnChange(model_buffer)
    own.measure(ALL)
    step(model_buffer, STEP)
    assert like(own.measure(range(2)), STEP[:128]) == pytest.approx(1, abs=1e-3)
    step(model_buffer, OTHER)
    assert like(own.measure(range(2, 5)), (STEP + OTHER)[128:]) == pytest.approx(1, abs=1e-3)


def test_a_copied_model_is_no_change(model_buffer) -> None:
    own = OwnChange(model_buffer)
    own.measure(ALL)
    step(model_buffer, STEP)
    model_buffer.header.copies += 1
    assert own.measure(ALL) == b""


def test_a_large_model_is_sampled_throughout_and_within_the_limit() -> None:
    layout = Layout.build([TensorSpec("weight", (1 << 15, 1 << 15), "float32", Segment.PARAMETERS)], 1 << 20)
    sampled = sampled_parameters(layout)
    assert 0.9 * MAX_COORDINATES < sum(map(len, sampled.values())) <= MAX_COORDINATES
    assert max(sampled) > 0.9 * len(layout.chunks)


@pytest.mark.parametrize("theirs", [b"", b"\1", b"\0\0"])
def test_a_change_of_another_length_or_of_zeros_is_not_compared(theirs) -> None:
    assert cosine(b"\1\2", theirs) is None


def test_a_stride_is_handed_out_once_with_its_turn_and_its_length_at_a_rate_of_1(model_buffer) -> None:
    own, header = OwnChange(model_buffer), model_buffer.header
    header.learning_rate, header.rate_factor = 0.1, 2.0
    own.measure(ALL)
    for change in (STEP, -0.2 * STEP):
        step(model_buffer, change)
        own.measure(ALL)
    stride = own.take_stride()
    assert (stride.steps, stride.turn, stride.length) == pytest.approx((1, -1, np.linalg.norm(STEP)), rel=1e-4)
    own.measure(ALL)
    assert own.take_stride() is None


def test_a_step_that_is_counted_after_its_change_was_measured_gives_nothing_to_compare(model_buffer) -> None:
    own = OwnChange(model_buffer)
    own.measure(ALL)
    step(model_buffer, STEP)
    own.measure(ALL)
    step(model_buffer, 1e-6 * OTHER)
    assert own.measure(ALL) == own.measure(ALL) == b""
    step(model_buffer, 1e-4 * OTHER)  # a rate that has really fallen so far
    assert like(own.measure(ALL), OTHER) == pytest.approx(1, abs=1e-2)


def test_with_a_size_limit_only_the_small_tensors_are_sampled() -> None:
    shapes = {"first": (1 << 22,), "layer": (50, 60), "second": (1 << 22,), "third": (1 << 22,), "bias": (60,)}
    specs = [TensorSpec(name, shape, "float32", Segment.PARAMETERS) for name, shape in shapes.items()]
    layout = Layout.build(specs, 1 << 16)
    sampled = {
        layout.chunks[chunk][0] + at for chunk, all_at in sampled_parameters(layout, 3000).items() for at in all_at
    }
    small = (placement for placement in layout.placements if placement.spec.name in ("layer", "bias"))
    assert sampled == {at for placement in small for at in range(placement.start, placement.stop)}
