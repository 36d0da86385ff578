"""Threads get the tensors of devices from the training thread, at a pace that suits the length of its steps."""

from __future__ import annotations

import threading
from collections.abc import Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from types import SimpleNamespace

import pytest
import torch

from adpsgd_cli.doctor.machine import PIECES_BYTES
from adpsgd_node.trainer.device import reader as module
from adpsgd_node.trainer.device.reader import PIECE_BYTES, PIECES, HostReader, SteppedReader, reader_for
from support.fake_cuda import CPU, FakeCuda
from support.joined_script import until

PIECE = 256
SECOND = torch.device("cuda", 1)


class OnSecond(torch.Tensor):
    """A tensor that claims to be on another device."""

    device = SECOND


class Script:
    """A training thread with two devices, and threads that read."""

    def __init__(self) -> None:
        self.devices = {CPU: FakeCuda(), SECOND: FakeCuda()}
        self.reader = SteppedReader(CPU, lambda memory, device: self.devices[device].engine(memory), PIECE)
        self.threads = ThreadPoolExecutor()

    def read(self, tensors: Sequence[torch.Tensor]) -> Future[list[bytes]]:
        def work() -> list[bytes]:
            found = [b""] * len(tensors)
            for ordinal, part in self.reader.read(tensors):
                found[ordinal] += part
            return found

        return self.threads.submit(work)

    def step(self) -> None:
        self.reader.before_step()
        self.reader.after_step()

    def train_until(self, *readings: Future) -> None:
        until(lambda: (self.step(), all(one.done() for one in readings))[1])


@pytest.fixture
def script():
    made = Script()
    yield made
    made.reader.close()
    made.threads.shutdown()
    assert not any(device.registered for device in made.devices.values())


def content(tensors: Sequence[torch.Tensor]) -> list[bytes]:
    return [one.as_subclass(torch.Tensor).numpy().tobytes() for one in tensors]


@pytest.mark.parametrize(("step_s", "pieces"), [(0.001, 1), (0.16, 3), (10.0, PIECES - 1)])
def test_a_long_step_takes_more_pieces_than_a_short_one(
    script: Script, monkeypatch, step_s: float, pieces: int
) -> None:
    clock, cuda = iter([0.0, step_s]), script.devices[CPU]
    monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: next(clock)))
    script.read([torch.zeros(60 * PIECE, dtype=torch.uint8)])
    until(lambda: len(script.reader._requested) == PIECES)
    script.reader.after_step()
    assert cuda.launched == 1, "the length of a step is not known yet"
    script.reader.after_step()
    assert cuda.launched == 1 + pieces
    assert not cuda.waited


def test_several_threads_read_from_several_devices(script: Script, monkeypatch: pytest.MonkeyPatch) -> None:
    callers = set()
    for device in script.devices.values():
        monkeypatch.setattr(device, "called", lambda _: callers.add(threading.current_thread()))
    lists = [
        [torch.randn(301), torch.randn(30, 20).t().as_subclass(OnSecond), torch.empty(0), torch.randn(7).double()],
        [torch.randn(900).as_subclass(OnSecond), torch.randn(3) > 0, torch.randn(500)],
    ]
    readings = [script.read(tensors) for tensors in lists]
    script.train_until(*readings)
    assert [one.result() for one in readings] == [content(tensors) for tensors in lists]
    assert callers == {threading.current_thread()}
    for device in script.devices.values():
        assert device.launched > PIECES
        assert sum(device.registered.values()) == PIECES * PIECE


def test_host_memory_is_read_without_steps_but_paged_memory_is_not(script: Script) -> None:
    script.reader.close()
    script.reader = SteppedReader(SECOND, lambda memory, device: script.devices[device].engine(memory), PIECE)
    tensors = [torch.randn(500)]
    assert script.read(tensors).result(60) == content(tensors)
    assert not script.devices[SECOND].launched
    tensors[0].is_paged = True
    script.train_until(reading := script.read(tensors))
    assert reading.result() == content(tensors)
    assert script.devices[SECOND].launched


def test_a_read_that_fails_or_is_abandoned_gives_its_memory_back(script: Script) -> None:
    tensors = [torch.randn(2000)]
    for _ in range(PIECES + 1):
        script.train_until(script.threads.submit(lambda: next(script.reader.read(tensors))))
        script.step()
        script.step()
        failing = script.read(tensors)
        until(lambda: len(script.reader._requested) == PIECES)
        script.devices[CPU].fail_at = 1
        script.reader.after_step()
        assert "out of memory" in str(failing.exception(60))
    script.train_until(reading := script.read(tensors))
    assert reading.result() == content(tensors)


def test_a_thread_reads_on_by_itself_after_close(script: Script) -> None:
    tensors = [torch.randn(2000)]
    reading = script.read(tensors)
    until(lambda: script.reader._requested)
    script.step()
    script.reader.close()
    assert reading.result(60) == content(tensors)


def test_one_tensor_on_a_device_needs_the_stepped_reader_whose_memory_doctor_counts() -> None:
    sizes = []
    assert isinstance(reader_for([torch.zeros(1)], None, PIECE_BYTES), HostReader)
    for elements in (10**7, 10**10):
        tensors = [torch.zeros(1), torch.empty(elements, device="meta")]
        reader_for(tensors, lambda memory, _: sizes.append(memory.nbytes), PIECE_BYTES)
    assert sizes == [4 * 10**7, PIECES_BYTES]


def test_small_tensors_on_the_host_do_not_end_a_piece(script: Script) -> None:
    script.reader.close()
    script.reader = SteppedReader(SECOND, lambda memory, device: script.devices[device].engine(memory), 64 * PIECE)
    tensors = [one for _ in range(20) for one in (torch.randn(8).as_subclass(OnSecond), torch.randn(3))]
    assert len(list(script.reader._cut_into_pieces(tensors))) == 1
    script.train_until(reading := script.read(tensors))
    assert reading.result() == content(tensors)
