"""Copy between a device and host memory while the script's kernels run.

`CopyEngine` is the interface. `StreamCopyEngine` runs the copies of an accelerator on separate streams, and
`BlockingCopyEngine` serves the CPU and devices without streams. Each serves one device; see `engine_group` for more.

All calls come from the training thread, and no copy is started or polled while that thread captures a CUDA graph. A
call from any other thread would make such a capture fail.
"""

from __future__ import annotations

import contextlib
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import numpy.typing as npt
import torch

from adpsgd_node.trainer.device.page_lock import PageLock
from adpsgd_node.trainer.device.stream_waits import OnWait, WaitTimer
from adpsgd_node.trainer.reporting.warning import warn

Copy = tuple[torch.Tensor, torch.Tensor]
"""The destination and the source of one copy. Both are contiguous, and have the same length and dtype."""

_NEEDED = ("Stream", "Event", "current_stream", "stream", "device")
"""Attributes that `StreamCopyEngine` needs in a device's module, such as `torch.cuda`. It also uses `cudart` and
`is_current_stream_capturing` if they exist."""


class Ticket(ABC):
    """A handle to poll or wait for a batch of copies that has been started."""

    @abstractmethod
    def done(self) -> bool:
        """Return whether the batch is complete, without waiting."""

    @abstractmethod
    def follow(self) -> None:
        """Make the current stream wait for this batch without blocking the host."""

    @abstractmethod
    def wait(self) -> None:
        """Block until the batch is complete.

        Only for use before the first and after the last step, or where an algorithm waits anyway.
        """


class CopyEngine(ABC):
    """Starts batches of copies. Each batch begins after the work that the training loop has issued so far.

    Source and destination stay allocated until the copy is complete, even if the script replaces the tensor meanwhile.
    That is needed because a device copies by address, and freed memory would be given to the next tensor.
    """

    @abstractmethod
    def to_device(self, copies: Sequence[Copy]) -> Ticket:
        """Start copies from host memory, such as the model buffer, to the device."""

    @abstractmethod
    def to_host(self, copies: Sequence[Copy]) -> Ticket:
        """Start copies from the device to host memory, such as the model buffer.

        The optimizer may write to a source meanwhile: a mix of old and new values does no harm.
        """

    def capturing(self) -> bool:
        """Return whether this thread is capturing a CUDA graph, so that its work is recorded and not executed."""
        return False

    def synchronize(self) -> None:
        """Block until all copies are complete, including those of a batch whose start has failed half way."""
        return  # only copies on streams take time

    @abstractmethod
    def close(self) -> None:
        """Wait for copies in progress, then release the host memory that was registered."""


def out_of_memory(error: RuntimeError) -> bool:
    """Return whether an error means that the device has no memory left.

    The text decides, as torch's allocator and CUDA's own calls raise different classes.
    """
    return "out of memory" in str(error)


def memory_advice(device: torch.device) -> str:
    """Return advice for a device that is out of memory, naming the vendor's program that shows who uses it."""
    program = {"cuda": "amd-smi process" if torch.version.hip else "nvidia-smi", "xpu": "xpu-smi ps"}.get(device.type)
    if program is None:
        return "end other programs that use this device"
    return f"end other programs that use this GPU. `{program}` lists them"


class _Completed(Ticket):
    """The ticket of copies that were complete when the call that started them returned."""

    def done(self) -> bool:
        return True

    def follow(self) -> None:
        pass

    def wait(self) -> None:
        pass


class BlockingCopyEngine(CopyEngine):
    """Copies while the training thread waits: on the CPU, and for a device without streams."""

    def to_device(self, copies: Sequence[Copy]) -> Ticket:
        for destination, source in copies:
            destination.copy_(source)
        return _Completed()

    def to_host(self, copies: Sequence[Copy]) -> Ticket:
        return self.to_device(copies)

    def close(self) -> None:
        pass


def has_streams(device: torch.device) -> bool:
    """Return whether torch can copy from and to `device` without blocking the host."""
    module = torch.get_device_module(device)
    return device.type != "cpu" and all(hasattr(module, name) for name in _NEEDED)


class _EventTicket(Ticket):
    """The ticket of copies on a stream, which are complete once the stream has reached `event`."""

    def __init__(self, module: Any, event: Any, device: torch.device, copies: Sequence[Copy], timer: WaitTimer) -> None:
        self._module = module
        self._timer = timer
        self._event = event
        self._device = device
        self._copies = copies  # keeps the tensors allocated until the event is reached

    def done(self) -> bool:
        self._timer.read()
        return bool(self._event.query())

    def follow(self) -> None:
        if not self.done():
            stream = self._module.current_stream(self._device)
            with self._timer.timed(stream):
                stream.wait_event(self._event)

    def wait(self) -> None:
        self._event.synchronize()


@dataclass(frozen=True, slots=True)
class _Lane:
    """The copies of one direction, which end in the order in which they were started."""

    stream: Any
    host_side: int
    """Index in a `Copy` of the tensor that is in host memory."""
    under_way: deque[_EventTicket] = field(default_factory=deque)
    """The tickets of batches that may still run, which keep their tensors allocated."""


class StreamCopyEngine(CopyEngine):
    """Copies with the streams and events of the device's module in torch, such as `torch.cuda` or `torch.xpu`.

    Each direction has its own stream, as devices can copy both ways at once. Once a ticket is done, its copies are
    visible to kernels launched afterwards and to this process: no further synchronization is needed.

    Host memory is page-locked where torch has a call for that: with CUDA and ROCm. Other memory is copied, too, but
    the training thread may have to wait: `cudaMemcpyAsync` then returns only when the copy is complete.
    """

    def __init__(
        self, memory: npt.NDArray[np.uint8], device: torch.device, module: Any = None, *, on_wait: OnWait | None = None
    ) -> None:
        """Create the streams, and page-lock `memory` for copies from and to `device`.

        The engines of several devices may have the same `memory`.

        module: provides the streams, events and runtime; None means torch's module for `device`.
        on_wait: learns, some calls later, how long the script's stream has waited for copies.
        """
        self._module = module or torch.get_device_module(device)
        self._device = device
        self._memory = memory  # keeps the memory mapped while the driver uses it
        self._inbound = _Lane(self._module.Stream(device), host_side=1)
        self._outbound = _Lane(self._module.Stream(device), host_side=0)
        self._timer = WaitTimer(self._module, device, on_wait)
        self._is_capturing = getattr(self._module, "is_current_stream_capturing", lambda: False)
        self._lock: PageLock | None = None
        """None if the memory is not page-locked."""
        if hasattr(self._module, "cudart"):
            self._register()

    def to_device(self, copies: Sequence[Copy]) -> Ticket:
        return self._start(self._inbound, copies)

    def to_host(self, copies: Sequence[Copy]) -> Ticket:
        return self._start(self._outbound, copies)

    def capturing(self) -> bool:
        # A capture makes its stream and that stream's device the current ones, so no device needs to be selected.
        return bool(self._is_capturing())

    def synchronize(self) -> None:
        self._inbound.stream.synchronize()
        self._outbound.stream.synchronize()

    def close(self) -> None:
        """Wait for copies in progress, then unlock the host memory, unless another engine still uses it.

        The memory is unlocked even if the device is lost, as the next model buffer may be mapped at the same address.
        """
        try:
            self.synchronize()
        finally:
            self._inbound.under_way.clear()
            self._outbound.under_way.clear()
            if (lock := self._lock) is not None:
                self._lock = None
                with self._module.device(self._device):
                    lock.release()

    def _start(self, lane: _Lane, copies: Sequence[Copy]) -> Ticket:
        """Start copies in `lane`, after the work queued on the current stream so far; return their ticket."""
        for under_way in (self._inbound.under_way, self._outbound.under_way):
            while under_way and under_way[0].done():
                under_way.popleft()
        with self._module.device(self._device):
            current = self._module.current_stream(self._device)
            lane.stream.wait_stream(current)  # the device waits, not this thread
            # Pageable memory makes this thread wait for each copy, and the script's stream runs empty meanwhile.
            timed = self._timer.timed(current) if self._lock is None else contextlib.nullcontext()
            with timed, self._module.stream(lane.stream):
                for copy in copies:
                    for destination, source in self._split(copy, lane.host_side):
                        self._copy(destination, source)
                event = self._module.Event()
                event.record(lane.stream)
        ticket = _EventTicket(self._module, event, self._device, copies, self._timer)
        lane.under_way.append(ticket)
        return ticket

    def _split(self, copy: Copy, host_side: int) -> Iterable[Copy]:
        """Split a copy at the borders between the page-locked parts of the host memory."""
        if self._lock is None or len(lengths := self._lock.lengths(copy[host_side])) == 1:
            return (copy,)
        destination, source = copy
        return zip(torch.split(destination.view(-1), lengths), torch.split(source.view(-1), lengths), strict=True)

    def _register(self) -> None:
        """Page-lock the host memory; if the driver cannot do that, warn that training is slower."""
        lock = PageLock.of(self._module, self._memory)
        with self._module.device(self._device):
            code = lock.acquire()
        if code != 0:
            self._clear_error()
            warn(
                f"CUDA cannot page-lock {self._memory.nbytes / 2**20:.0f} MiB of this machine's memory for "
                f"{self._device} (CUDA error {code}), so training is slower: each averaging with another node makes "
                "the training loop wait. WSL2, Jetson and confidential computing may limit or refuse "
                "page-locking. On other machines, end other programs that use much memory, then stop this node and its "
                "script, and run the same command again"
            )
            return
        self._lock = lock

    def _clear_error(self) -> None:
        """Clear the error that a failed CUDA call leaves behind, which the next kernel launch would report."""
        with contextlib.suppress(RuntimeError):  # this launch reports the old error, and so clears it
            torch.zeros(1, device=self._device).add_(1)

    def _copy(self, destination: torch.Tensor, source: torch.Tensor) -> None:
        """Start one copy on the current stream."""
        destination.copy_(source, non_blocking=True)
