"""Pass items from one process to several others in shared memory, each of which reads at its own pace.

An item stays in its place until the last reader has read it. Counters grow only, and each has one writer.
"""

from __future__ import annotations

from typing import Any

import numpy as np
import numpy.typing as npt

MAX_READERS = 63
"""Most processes that can read one ring."""
_COUNTERS_BYTES = 8 * (1 + MAX_READERS)


class RingBuffer:
    """A ring of `length` items, each an array of `width` numbers. All zeros are an empty one."""

    def __init__(
        self, memory: npt.NDArray[np.uint8], dtype: type[np.generic], length: int, width: int, readers: int
    ) -> None:
        """memory: `RingBuffer.size(...)` bytes that all processes have mapped."""
        self.length = length
        self.items: npt.NDArray[Any] = memory[_COUNTERS_BYTES:].view(dtype).reshape(length, width)
        self._counters = memory[:_COUNTERS_BYTES].data.cast("Q")
        self._readers = range(1, 1 + readers)

    @staticmethod
    def size(dtype: type[np.generic], length: int, width: int) -> int:
        """Return the bytes of memory that such a ring takes."""
        return _COUNTERS_BYTES + np.dtype(dtype).itemsize * length * width

    @property
    def written(self) -> int:
        """Number of items written so far."""
        return self._counters[0]

    @property
    def room(self) -> int:
        """Number of items that can be written before a reader has to read."""
        return self.length - (self.written - self.released)

    @property
    def released(self) -> int:
        """Number of items that all readers have released."""
        return min((self._counters[reader] for reader in self._readers), default=self.written)

    def next(self, ahead: int = 0) -> npt.NDArray[Any]:
        """Return the place of the next item, or of one `ahead` of it, to be filled before `publish`; needs `room`."""
        place: npt.NDArray[Any] = self.items[(self.written + ahead) % self.length]
        return place

    def publish(self, count: int = 1) -> None:
        """Publish the next `count` items, which are complete, to the readers."""
        self._counters[0] += count

    def item(self, number: int) -> npt.NDArray[Any]:
        """Return an item by its number, from 0, if it is written and this reader has not released it."""
        found: npt.NDArray[Any] = self.items[number % self.length]
        return found

    def release(self, reader: int, count: int) -> None:
        """Note that reader number `reader`, from 1, needs the first `count` items no more."""
        self._counters[reader] = count
