"""Steps that a fused optimizer leaves out on a device do not count, and no step waits to learn of them."""

from __future__ import annotations

import random
from types import SimpleNamespace

import pytest
import torch

from adpsgd_node.trainer.hook import SkippedSteps
from support.fake_cuda import FakeCuda, Transfer


class OnDevice(torch.Tensor):
    """A finding of the gradient scaler on a CUDA device."""

    device = SimpleNamespace(type="cuda")  # type: ignore[assignment]


def finding(infinite: bool) -> SimpleNamespace:
    return SimpleNamespace(found_inf=torch.tensor(float(infinite)).as_subclass(OnDevice))


@pytest.mark.parametrize("seed", range(20))
def test_as_many_steps_count_as_changed_the_model_however_late_the_device_is(seed: int) -> None:
    draw, cuda = random.Random(seed), FakeCuda(seed)
    runtime = cuda.runtime()
    host, busy = torch.zeros(64), torch.ones(64)
    cuda.registered[host.data_ptr()] = host.nbytes
    left_out = SkippedSteps(runtime)
    counted = applied = 0
    for _ in range(50):
        infinite = draw.random() < 0.3
        applied += not infinite
        cuda.main.tasks.append(Transfer(host, busy))  # what the device has yet to do before it knows
        counted += left_out.counts(finding(infinite))
        cuda.main.advance(draw.randint(0, 600))
    cuda.main.drain()
    for _ in range(50):  # each of these is finite, and makes up for one
        counted += left_out.counts(finding(False))
        cuda.main.drain()
    assert counted == applied + 50


def test_a_device_without_memory_for_it_costs_the_count_of_a_step_and_no_error() -> None:
    for call in range(1, 9):
        cuda = FakeCuda()
        left_out = SkippedSteps(cuda.runtime())
        cuda.fail_at = call
        assert sum(left_out.counts(finding(step == 0)) for step in range(10)) in (9, 10)


def test_a_step_without_a_gradient_scaler_counts_and_asks_the_device_nothing() -> None:
    cuda = FakeCuda()
    cuda.fail_at = 1
    assert SkippedSteps(cuda.runtime()).counts(SimpleNamespace())  # type: ignore[arg-type]
    assert cuda.fail_at == 1
