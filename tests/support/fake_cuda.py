"""Simulate a CUDA device with CPU tensors; it is as strict as a real one.

- Streams progress independently of each other. Copies progress in parts, as `advance` draws, or when something waits
  for them; the script's own stream does its work at once.
- Copies use addresses. If the script has freed the source meanwhile, the values of another tensor are copied.
- Host memory that is not page-locked is copied while the caller waits.
- No copy may cross the end of a page-locked range.
- Each time that the script's stream has to wait for a copy, its clock advances by `WAIT_MS`.
- While a graph is captured, every call but `is_current_stream_capturing` breaks the capture, from any thread.
- Any call may run out of memory (`fail_at`).
"""

from __future__ import annotations

import contextlib
import ctypes
import random
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch
from torch.multiprocessing.reductions import StorageWeakRef

from adpsgd_node.trainer.device.copy_engine import StreamCopyEngine
from adpsgd_node.trainer.device.stream_waits import OnWait

CPU = torch.device("cpu")
NO_MEMORY = 2
WAIT_MS = 2.0
WORD_BYTES = 4
"""A device copies whole words: no single element is copied in part."""
ANOTHER = 0x3C  # in each byte: a finite value of usual size, in fp32, bf16 and fp16


class Side:
    """Source or destination of a copy, known only by its address."""

    def __init__(self, tensor: torch.Tensor) -> None:
        assert tensor.is_contiguous(), "a copy of scattered memory"
        self.address, self.nbytes = tensor.data_ptr(), tensor.nbytes
        self._storage = StorageWeakRef(tensor.untyped_storage())

    def given_back(self) -> bool:
        return bool(self._storage.expired())


class Transfer:
    """A running copy."""

    def __init__(self, destination: torch.Tensor, source: torch.Tensor) -> None:
        assert (destination.dtype, destination.numel()) == (source.dtype, source.numel()), "sides differ"
        self.destination, self.source, self.done = Side(destination), Side(source), 0

    def advance(self, count: int) -> int:
        """Copy up to `count` bytes more, in whole words; return how many of them were left over."""
        words = -(-count // WORD_BYTES) * WORD_BYTES
        count, rest = min(words, self.source.nbytes - self.done), words
        assert not self.destination.given_back(), "a copy writes to memory that belongs to another tensor"
        if count:
            target = self.destination.address + self.done
            if self.source.given_back():
                ctypes.memset(target, ANOTHER, count)
            else:
                ctypes.memmove(target, self.source.address + self.done, count)
        self.done += count
        return rest - count

    @property
    def complete(self) -> bool:
        return self.done == self.source.nbytes


class Stream:
    def __init__(self, cuda: FakeCuda) -> None:
        self._cuda = cuda
        self.tasks: list[Any] = []
        """Running copies, events to record, and events of other streams to wait for."""

    def wait_stream(self, other: Stream) -> None:
        event = Event(self._cuda)
        event.record(other)
        self.wait_event(event)

    def wait_event(self, event: Event) -> None:
        self._cuda.called("cudaStreamWaitEvent")
        if self is self._cuda.main:
            self._cuda.now_ms += 0.0 if event.done else WAIT_MS
            event.reach()  # this stream does its work at once, so it has to wait now
        else:
            self.tasks.append(event)

    def synchronize(self) -> None:
        self._cuda.called("cudaStreamSynchronize")
        self.drain()

    def drain(self) -> None:
        while self.tasks:
            self.advance(1 << 40)

    def advance(self, count: int) -> None:
        """Copy up to `count` bytes, and process the events in between."""
        while self.tasks and count > 0:
            task = self.tasks[0]
            if isinstance(task, Event):
                if task.stream is not self:  # a wait
                    task.reach()
                task.done = True
                self.tasks.pop(0)
                continue
            self._cuda.check(task)
            count = task.advance(count)
            if task.complete:
                self.tasks.pop(0)


class Event:
    def __init__(self, cuda: FakeCuda, enable_timing: bool = False) -> None:
        cuda.called("cudaEventCreate")
        self._cuda = cuda
        self.done = True
        self.stream = cuda.main
        self._timed, self._at_ms = enable_timing, 0.0

    def record(self, stream: Stream) -> None:
        self._cuda.called("cudaEventRecord")
        self.stream, self.done, self._at_ms = stream, not stream.tasks, self._cuda.now_ms
        if not self.done:
            stream.tasks.append(self)

    def query(self) -> bool:
        self._cuda.called("cudaEventQuery")
        return self.done

    def synchronize(self) -> None:
        self._cuda.called("cudaEventSynchronize")
        self.reach()

    def elapsed_time(self, end: Event) -> float:
        self._cuda.called("cudaEventElapsedTime")
        assert all(event._timed for event in (self, end)), "events without timing"
        assert all(event.done for event in (self, end)), "events that are not reached"
        return end._at_ms - self._at_ms

    def reach(self) -> None:
        while not self.done:
            self.stream.advance(1 << 40)


class FakeCuda:
    """The device and its runtime; `engine` returns a copy engine that uses them."""

    def __init__(self, seed: int = 0) -> None:
        self.recording = False
        """Whether a graph is being captured."""
        self.spoilt = ""
        """The call that has broken the capture."""
        self.fail_at = 0
        """Which of the next calls runs out of memory; 0: none."""
        self.main = Stream(self)
        self.streams: list[Stream] = []
        self.registered: dict[int, int] = {}
        """Size of each page-locked range in bytes, by address."""
        self.refuses = False
        """Whether page-locking fails."""
        self.launched = 0
        """Number of copies so far."""
        self.waited = 0
        """Number of copies for which the caller had to wait."""
        self._draw = random.Random(seed)
        self._current = self.main
        self.now_ms = 0.0
        """The clock of the script's stream."""
        self.module = self.runtime()
        """Stands for `torch.cuda` in all engines of this device."""

    def called(self, name: str) -> None:
        if self.recording:
            self.spoilt = self.spoilt or name
            raise RuntimeError(f"CUDA error: operation not permitted when stream is capturing ({name})")
        if self.fail_at:
            self.fail_at -= 1
            if not self.fail_at:
                raise torch.cuda.OutOfMemoryError(f"CUDA out of memory ({name})")

    def advance(self, count: int) -> None:
        """Continue some streams in random order, each by up to `count` bytes."""
        for stream in self._draw.sample(self.streams, self._draw.randint(0, len(self.streams))):
            stream.advance(self._draw.randint(1, count))

    def finish(self) -> None:
        for stream in self.streams:
            stream.drain()

    def page_locked(self, *sides: Side) -> bool:
        spans = [(start, start + size) for start, size in self.registered.items()]
        return any(a <= side.address and side.address + side.nbytes <= b for a, b in spans for side in sides)

    def check(self, transfer: Transfer) -> None:
        """Raise an error if neither side is page-locked any more; the other side is on the device."""
        if transfer.source.nbytes and not self.page_locked(transfer.source, transfer.destination):
            raise RuntimeError("CUDA error: an illegal memory access was encountered")

    def copy(self, destination: torch.Tensor, source: torch.Tensor) -> None:
        """Copy as `Tensor.copy_(non_blocking=True)` does, on the current stream."""
        self.called("cudaMemcpyAsync")
        self.launched += 1
        transfer = Transfer(destination, source)
        if self.page_locked(transfer.source, transfer.destination):
            self._current.tasks.append(transfer)
            return
        for start, size in self.registered.items():
            for side in (transfer.source, transfer.destination):
                assert not start <= side.address < start + size, "a copy leaves its page-locked range"
        self.waited += 1
        self.now_ms += WAIT_MS
        self._current.drain()
        transfer.advance(transfer.source.nbytes)

    def runtime(self) -> SimpleNamespace:
        def new_stream(_: object = None) -> Stream:
            self.called("cudaStreamCreate")
            self.streams.append(Stream(self))
            return self.streams[-1]

        @contextlib.contextmanager
        def on(stream: Stream) -> Iterator[None]:
            before, self._current = self._current, stream
            try:
                yield
            finally:
                self._current = before

        def register(address: int, size: int, _flags: int) -> int:
            self.called("cudaHostRegister")
            if self.refuses:
                return NO_MEMORY
            assert address not in self.registered, "registered twice"
            self.registered[address] = size
            return 0

        def unregister(address: int) -> int:
            self.called("cudaHostUnregister")
            del self.registered[address]
            return 0

        return SimpleNamespace(
            Stream=new_stream,
            Event=lambda **options: Event(self, **options),
            current_stream=lambda _: self._current,
            stream=on,
            device=lambda _: contextlib.nullcontext(),
            is_current_stream_capturing=lambda: self.recording,
            cudart=lambda: SimpleNamespace(cudaHostRegister=register, cudaHostUnregister=unregister),
        )

    def engine(self, memory: np.ndarray, device: torch.device = CPU, on_wait: OnWait | None = None) -> StreamCopyEngine:
        fake = self

        class Engine(StreamCopyEngine):
            def _copy(self, destination: torch.Tensor, source: torch.Tensor) -> None:
                fake.copy(destination, source)

        return Engine(memory, device, self.module, on_wait=on_wait)
