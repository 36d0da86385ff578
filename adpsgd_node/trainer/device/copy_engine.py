"""Interface for copies between a device and host memory that run while the model trains.

Two implementations: `BlockingCopyEngine` here, and `StreamCopyEngine` for a device with streams. All calls come from
the training thread, and none while it captures a CUDA graph: calls of any other thread would make a capture fail.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence

import torch

Copy = tuple[torch.Tensor, torch.Tensor]
"""Destination and source: same length and dtype, both contiguous."""


class Ticket(ABC):
    """A batch of copies in progress."""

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
    """Starts copies. Each batch begins after the work that the training loop has issued so far.

    Source and destination stay allocated until the copy is complete, even if the script replaces the tensor meanwhile:
    a device copies by address, and would give freed memory to the next tensor.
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

    @abstractmethod
    def close(self) -> None:
        """Wait for copies in progress, then release the host memory that was registered."""


def out_of_memory(error: RuntimeError) -> bool:
    """Return whether an error means that the device has no memory left.

    The text decides, as torch's allocator and CUDA's own calls raise different classes.
    """
    return "out of memory" in str(error)


def memory_advice(device: torch.device) -> str:
    """Return what to do about a device without free memory, with its maker's program that shows who uses it."""
    program = {"cuda": "amd-smi process" if torch.version.hip else "nvidia-smi", "xpu": "xpu-smi ps"}.get(device.type)
    if program is None:
        return "end other programs that use this device"
    return f"end other programs that use this GPU. `{program}` lists them"


class _Completed(Ticket):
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
