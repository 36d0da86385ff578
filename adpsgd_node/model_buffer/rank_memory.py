"""The memory that the ranks of one node share: what rank 0 tells the others, who are its readers."""

from __future__ import annotations

import mmap
import os
from typing import Any

import numpy as np

from adpsgd_node.model_buffer.ring import RingBuffer
from adpsgd_node.system.linux import memory_file

RECORDS = 64
"""Steps that rank 0 may be ahead of the slowest rank, at whose pace they all train in the end."""
RECORD_FIELDS = 24
DRAW_HEAD, MAX_SPANS = 5, 320
"""An item of `draws` has so many numbers about a batch, three for each of its ranges of positions, and a record."""
DRAWS = 256
"""Items of `draws` that rank 0 may be ahead: loaders with many workers draw that far, too."""
_HEAD = 64
"""Bytes with the numbers from which the other ranks compute the layout."""
_NOTICE_BYTES = 8 * 4


class RankMemory:
    """One rank's mapping of that memory. Rank 0 calls `create`, the others `attach`."""

    def __init__(self, fd: int, readers: int, slots: int, rows: int) -> None:
        """Take ownership of the descriptor `fd`."""
        self.fd = fd
        self.rows = rows
        """Most deltas in a batch of `orders`."""
        forms: list[tuple[Any, int, int]] = [
            (np.uint64, RECORDS, RECORD_FIELDS),
            (np.int64, DRAWS, DRAW_HEAD + 3 * MAX_SPANS + RECORD_FIELDS),
            (np.int64, 2 * slots, 3),
        ]
        sizes = [-(-RingBuffer.size(*form) // mmap.PAGESIZE) * mmap.PAGESIZE for form in forms]
        if not os.fstat(fd).st_size:
            os.ftruncate(fd, mmap.PAGESIZE + sum(sizes))
        memory = np.frombuffer(mmap.mmap(fd, 0), np.uint8)
        self._numbers = memory[:_HEAD].view(np.uint64)
        self._numbers[:3] = readers, slots, rows
        self.notice = memory[_HEAD : _HEAD + _NOTICE_BYTES].view(np.uint64)
        """Tells the ranks between two steps that their node leaves: 1 once the rest is written, the step and the call
        of `leave_if_told` at which they leave, and the exit code."""
        rings, at = [], mmap.PAGESIZE
        for form, size in zip(forms, sizes, strict=True):
            rings.append(RingBuffer(memory[at : at + RingBuffer.size(*form)], *form, readers))
            at += size
        self.records, self.draws, self.orders = rings
        """What holds from one step to the next; the batches that rank 0 draws; what to do with the model buffer's slots, each
        as the kind of order, the number of slots in its batch, and one slot."""

    @classmethod
    def create(cls, readers: int, slots: int, rows: int) -> RankMemory:
        """Create the memory. slots: those of the model buffer, in each direction."""
        return cls(memory_file("adpsgd-ranks"), readers, slots, rows)

    @classmethod
    def attach(cls, fd: int) -> RankMemory:
        """Map the memory in the file `fd` that rank 0 has created."""
        return cls(fd, *np.frombuffer(os.pread(fd, 24, 0), np.uint64).tolist())

    def close(self) -> None:
        """Close the descriptor. The memory is released once no array refers to it."""
        if self.fd >= 0:
            os.close(self.fd)
            self.fd = -1
