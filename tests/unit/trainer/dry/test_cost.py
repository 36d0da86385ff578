"""The node counts the time of dry iterations between real ones, and says once what takes it if that is much."""

from __future__ import annotations

import sys
from collections import Counter
from types import SimpleNamespace

import pytest
import torch

from adpsgd_node.trainer.device import marks
from adpsgd_node.trainer.dry import cost
from adpsgd_node.trainer.dry.cost import DryCost
from support.accumulating_script import WHOLE, accumulating_scripts
from support.fake_cuda import FakeCuda

accumulating = pytest.fixture(accumulating_scripts)


@pytest.fixture
def clock(monkeypatch) -> SimpleNamespace:
    clock = SimpleNamespace(now=0.0, said=[])
    monkeypatch.setattr(marks, "time", SimpleNamespace(monotonic=lambda: clock.now))
    monkeypatch.setattr(cost, "inform", clock.said.append)
    return clock


def train(clock, *, own_s: float, computed_s: float = 0.0, validation_s: float = 0.0) -> float:
    """Make 300 real steps of 0.1 s with three dry ones after each, and return the header's `dry_s`."""
    header, computed = SimpleNamespace(dry_s=0.0), Counter()
    dry = DryCost(header, torch.device("cpu"), lambda: computed)
    for step in range(1200):
        if step % 4:
            dry.begin()
            clock.now += own_s + computed_s + validation_s * (step % 50 == 1)
            computed["Teacher"] += computed_s
        else:
            dry.end()
            clock.now += 0.1
    dry.end()
    return header.dry_s


def test_a_call_that_takes_much_is_named_once(clock) -> None:
    assert train(clock, own_s=0.005, computed_s=0.02) == pytest.approx(900 * 0.025)
    (line,) = clock.said
    assert "take 43% of this node's time, 25 ms each" in line
    assert "Calls of Teacher take 80% of that" in line


def test_the_scripts_own_work_is_not_blamed_on_a_quick_call(clock) -> None:
    train(clock, own_s=0.03, computed_s=0.001)
    (line,) = clock.said
    assert "the script's own work" in line
    assert "Teacher" not in line


def test_quick_dry_iterations_get_no_line_however_long_the_validations_among_them_are(clock) -> None:
    train(clock, own_s=0.003, validation_s=5.0)
    assert not clock.said


def test_a_wait_for_the_real_step_that_a_device_has_queued_is_no_dry_time(clock, monkeypatch) -> None:
    device, header = FakeCuda(), SimpleNamespace(dry_s=0.0)
    monkeypatch.setattr(marks, "has_streams", lambda _: True)
    monkeypatch.setattr(torch, "get_device_module", lambda _: device.module)
    dry = DryCost(header, torch.device("cpu"), dict)
    device.now_ms += 100
    dry.begin()
    clock.now, device.now_ms = 0.102, device.now_ms + 2
    dry.end()
    assert header.dry_s == pytest.approx(0.002)


@pytest.mark.parametrize("part", [2, WHOLE])
def test_a_loops_dry_steps_and_micro_batches_count_but_no_real_batch_or_step_does(accumulating, clock, part) -> None:
    source = """
        for i, x in enumerate(loader):
            (model(x)[0] / n).backward()
            script.clock.now += 1
            if (i + 1) % n == 0:
                optimizer.step()
                optimizer.zero_grad()
        """
    script = accumulating.counted.script
    script.clock = clock

    def take_long(*_: object, **__: object) -> torch.Tensor:
        clock.now += 1000
        return torch.zeros(1)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("torch.utils.data._utils.fetch._MapDatasetFetcher.fetch", take_long)
        patch.setattr(sys.modules["torch.optim.adam"], "adam", take_long)
        accumulating.run(source, samples=40 * WHOLE, part=part, others=3)
    dry_iterations = 40 * WHOLE - sum(accumulating.parts)
    # The dry steps after the run's end are no part of it.
    assert dry_iterations - 6 * WHOLE <= script.header.dry_s <= dry_iterations
