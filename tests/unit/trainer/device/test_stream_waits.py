"""The time for which the script's stream waits for copies reaches the header, and nothing waits to measure it."""

from __future__ import annotations

import numpy as np
import pytest
import torch

from adpsgd_node.model_buffer.header import HEADER_BYTES, Header
from adpsgd_node.trainer.device.copy_engine import Ticket
from adpsgd_node.trainer.device.stream_waits import WaitCounter, WaitTimer
from support import fake_cuda
from support.fake_cuda import CPU, WAIT_MS, FakeCuda


class Script:
    def __init__(self, cuda: FakeCuda) -> None:
        self.header, self.memory = Header(np.zeros(HEADER_BYTES, np.uint8)), np.zeros(8, np.uint8)
        self.engine = cuda.engine(self.memory, on_wait=WaitCounter(self.header).add)

    def copy(self) -> Ticket:
        return self.engine.to_host([(torch.from_numpy(self.memory), torch.ones(8, dtype=torch.uint8))])


def test_only_a_copy_that_is_not_complete_makes_the_stream_wait() -> None:
    script = Script(cuda := FakeCuda())
    for complete in (False, True, False):
        ticket = script.copy()
        if complete:
            cuda.finish()
        ticket.follow()
        assert ticket.done()
    assert script.header.device_wait_s == pytest.approx(2 * WAIT_MS / 1000)


@pytest.mark.filterwarnings("ignore:CUDA cannot page-lock")
def test_a_copy_of_pageable_memory_counts_as_a_wait() -> None:
    cuda = FakeCuda()
    cuda.refuses = True
    script = Script(cuda)
    assert script.copy().done()
    assert script.header.device_wait_s == pytest.approx(WAIT_MS / 1000)


def test_a_wait_is_read_only_after_the_device_has_passed_it() -> None:
    cuda, waits = FakeCuda(), []
    timer = WaitTimer(cuda.module, CPU, lambda *wait: waits.append(wait))
    script = Script(cuda)
    script.copy()
    with timer.timed(cuda.streams[-1]):  # behind that copy
        cuda.now_ms += 500
    timer.read()
    assert not waits
    cuda.finish()
    timer.read()
    assert waits == [(CPU, 0.5)]


@pytest.mark.parametrize("error", [RuntimeError, ValueError])
def test_a_device_that_cannot_time_its_events_still_copies(
    monkeypatch: pytest.MonkeyPatch, error: type[Exception]
) -> None:
    def refuse(*_: object) -> None:
        raise error

    monkeypatch.setattr(fake_cuda.Event, "elapsed_time", refuse)
    script = Script(FakeCuda())
    for _ in range(2):
        script.copy().follow()
    assert script.memory.all()
    assert script.header.device_wait_s == 0


def test_of_devices_that_wait_in_the_same_step_the_longest_counts() -> None:
    header = Header(np.zeros(HEADER_BYTES, np.uint8))
    counter, first, second = WaitCounter(header), torch.device("cuda:0"), torch.device("cuda:1")
    for device, seconds in ((first, 1.0), (second, 1.5), (first, 1.0)):
        counter.add(device, seconds)
    assert header.device_wait_s == 2.0
    header.step += 1
    counter.add(second, 0.25)
    assert header.device_wait_s == 2.25
