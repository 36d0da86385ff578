"""Page-lock host memory, so that a GPU can copy from and to it while the training thread goes on.

The driver refuses to lock a range twice, so the copy engines of several GPUs share one `PageLock` for the same memory.
"""

from __future__ import annotations

import bisect
import mmap
import weakref
from itertools import pairwise
from typing import Any

import numpy as np
import numpy.typing as npt
import torch

LOCKED_PART_BYTES = 1 << 30
"""Most bytes that one call locks. Early versions of Linux 6.11 refuse more than 2 GiB, and then leak the pages."""

_PORTABLE = 1
"""The flag `cudaHostRegisterPortable`: the memory counts as locked for all GPUs, not only for the current one."""

_locks: weakref.WeakValueDictionary[tuple[int, int, int], PageLock] = weakref.WeakValueDictionary()
"""The locks of this process, by the `id` of their device module, and the address and size of their memory."""


def lockable_memory(size_bytes: int) -> npt.NDArray[np.uint8]:
    """Return new memory that may be page-locked: a shared mapping, as the model buffer is.

    Linux cannot share locked private pages until they are written. It would copy them at each `fork`, and so for each
    DataLoader worker in each epoch.
    """
    return np.frombuffer(mmap.mmap(-1, size_bytes, mmap.MAP_SHARED), np.uint8)


class PageLock:
    """One range of host memory, which is locked in parts as long as a copy engine uses it."""

    def __init__(self, module: Any, memory: npt.NDArray[np.uint8]) -> None:
        self._module = module
        self._memory = memory  # keeps the memory mapped while the driver uses it
        start, stop = memory.ctypes.data, memory.ctypes.data + memory.nbytes
        # Parts meet at the borders of pages, so that neither a page nor an element of a tensor lies in two parts.
        inner = range(start - start % mmap.PAGESIZE + LOCKED_PART_BYTES, stop, LOCKED_PART_BYTES)
        self._borders = [start, *inner, stop]
        self._locked: list[int] = []
        """The addresses of the parts that are locked."""
        self._users = 0

    @classmethod
    def of(cls, module: Any, memory: npt.NDArray[np.uint8]) -> PageLock:
        """Return the lock of `memory` for the devices of `module`, such as `torch.cuda`."""
        return _locks.setdefault((id(module), memory.ctypes.data, memory.nbytes), cls(module, memory))

    def acquire(self) -> int:
        """Lock the memory, unless it is locked already. Returns 0, or the runtime's error code with nothing locked."""
        if not self._users:
            for start, stop in pairwise(self._borders):
                if code := int(self._module.cudart().cudaHostRegister(start, stop - start, _PORTABLE)):
                    self._unlock()
                    return code
                self._locked.append(start)
        self._users += 1
        return 0

    def release(self) -> None:
        """Undo one successful `acquire`; the last call unlocks the memory."""
        self._users -= 1
        if not self._users:
            self._unlock()

    def lengths(self, host: torch.Tensor) -> list[int]:
        """Return how many elements of a contiguous tensor lie in each of the parts that it touches.

        A copy must stay within one part, as CUDA takes each part for an allocation of its own.
        """
        start, stop = host.data_ptr(), host.data_ptr() + host.nbytes
        crossed = self._borders[bisect.bisect_right(self._borders, start) : bisect.bisect_left(self._borders, stop)]
        return [(last - first) // host.itemsize for first, last in pairwise([start, *crossed, stop])]

    def _unlock(self) -> None:
        while self._locked:
            self._module.cudart().cudaHostUnregister(self._locked.pop())
