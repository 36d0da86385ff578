"""As many steps count as have changed the model, however late the device shows which ones were skipped."""

from __future__ import annotations

import random
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from adpsgd_node.trainer.device.readback import Readback
from adpsgd_node.trainer.hooks import skipped_steps
from adpsgd_node.trainer.hooks.skipped_steps import SkippedSteps


def finding(infinite: bool) -> Any:
    return SimpleNamespace(found_inf=torch.tensor(float(infinite)))


def test_on_the_cpu_the_skipped_step_itself_is_left_out() -> None:
    skipped = SkippedSteps()
    assert [skipped.counts(finding(step == 1)) for step in range(3)] == [True, False, True]


@pytest.mark.parametrize("seed", range(5))
def test_as_many_steps_count_as_changed_the_model_however_late_the_device_is(monkeypatch, seed: int) -> None:
    draw = random.Random(seed)

    class Late(Readback):
        has_arrived = property(lambda _: draw.random() < 0.6)

    monkeypatch.setattr(skipped_steps, "Readback", Late)
    infinite = [draw.random() < 0.3 for _ in range(50)] + [False] * 50  # each finite one can make up for one
    skipped = SkippedSteps()
    counted = [skipped.counts(finding(one)) for one in infinite]
    assert counted != [not one for one in infinite], "some findings are late"
    assert sum(counted) == infinite.count(False)


def test_a_device_without_memory_costs_the_count_of_a_step_and_is_not_asked_without_a_scaler(monkeypatch) -> None:
    asked = []

    def fail(tensors: Any) -> None:
        asked.append(tensors)
        raise torch.cuda.OutOfMemoryError("CUDA out of memory")

    monkeypatch.setattr(skipped_steps, "Readback", fail)
    assert SkippedSteps().counts(SimpleNamespace())  # type: ignore[arg-type]
    assert not asked
    assert SkippedSteps().counts(finding(True))
