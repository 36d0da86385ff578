"""Pass items through shared memory from one writing process to several readers, each of which has its own pace.

An item stays in place until the last reader has released it. There is no lock: the counters only grow, and each counter
has one writer.
"""

from __future__ import annotations

from typing import Any

import numpy as np
import numpy.typing as npt

from adpsgd_node.model_buffer.ordering import ordered

MAX_READERS = 63
"""Most processes that can read one ring."""
_COUNTERS_BYTES = 8 * (1 + MAX_READERS)


class RingBuffer:
    """A ring of `length` items, each an array of `width` numbers. Zeroed memory is an empty ring."""

    def __init__(
        self, memory: npt.NDArray[np.uint8], dtype: type[np.generic], length: int, width: int, readers: int
    ) -> None:
        """Lay the ring over `memory`, which has `RingBuffer.size(...)` bytes and is mapped by all processes."""
        self.length = length
        self.items: npt.NDArray[Any] = memory[_COUNTERS_BYTES:].view(dtype).reshape(length, width)
        self._counters = ordered(memory[:_COUNTERS_BYTES].data.cast("Q"))
        """The number of items written, then for each reader the number of items that it has released."""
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
        """Number of items that can be written before the slowest reader has to release some."""
        return self.length - (self.written - self.released)

    @property
    def released(self) -> int:
        """Number of items that all readers have released."""
        return min((self._counters[reader] for reader in self._readers), default=self.written)

    def next(self, ahead: int = 0) -> npt.NDArray[Any]:
        """Return the array of the next item, or of the item `ahead` places after it, to be filled before `publish`.

        The caller must have checked that `room` exceeds `ahead`.
        """
        place: npt.NDArray[Any] = self.items[(self.written + ahead) % self.length]
        return place

    def publish(self, count: int = 1) -> None:
        """Make the next `count` items visible to the readers. They must be filled completely."""
        self._counters[0] += count

    def item(self, number: int) -> npt.NDArray[Any]:
        """Return the item with this number, counted from 0. It must be published, and not released by this reader."""
        found: npt.NDArray[Any] = self.items[number % self.length]
        return found

    def release(self, reader: int, count: int) -> None:
        """Record that a reader is done with the first `count` items ever written. Readers are numbered from 1."""
        self._counters[reader] = count
