"""Share memory among the ranks of one node, through which rank 0 tells the other ranks what to do.

*Ranks* are processes that train in step under one daemon. Rank 0 writes to three ring buffers, and the other ranks are
their readers. `trainer/ranks/` defines the content of the items.
"""

from __future__ import annotations

import mmap
import os
from typing import Any

import numpy as np

from adpsgd_node.model_buffer.ordering import ordered
from adpsgd_node.model_buffer.ring import RingBuffer
from adpsgd_node.system.linux import memory_file

RECORDS = 64
"""Length of `records`, which limits how many steps rank 0 can be ahead of the slowest rank. In the long run, all ranks
train at the pace of the slowest."""
RECORD_FIELDS = 40
"""Number of 8-byte words in an item of `records`."""
DRAW_HEAD, MAX_SPANS = 5, 320
"""An item of `draws` has `DRAW_HEAD` numbers about a batch, three numbers for each of up to `MAX_SPANS` ranges of
sample positions, and a record."""
DRAWS = 256
"""Length of `draws`: how many batches rank 0 can be ahead. Loaders with many workers draw that far ahead."""
_HEAD = 64
"""Bytes at the start of the memory for the arguments of `create`, from which the other ranks compute the layout."""
_NOTICE_BYTES = 8 * 4
_MEETING_WORDS = 3


class RankMemory:
    """One rank's mapping of the memory that the ranks share. Rank 0 calls `create`, the others `attach`."""

    def __init__(self, fd: int, readers: int, slots: int, rows: int) -> None:
        """Map the memory in the file `fd`, and take ownership of the descriptor. See `create` for the arguments."""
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
        self.notice = ordered(memory[_HEAD : _HEAD + _NOTICE_BYTES].view(np.uint64))
        """Four words that tell the ranks, between two steps, that their node leaves. The first word is set to 1 after
        the others are written. These are the step at which the ranks leave, the number of the call of `leave_if_told`
        at which they leave, and the exit code."""
        self.meeting = ordered(memory[_HEAD + _NOTICE_BYTES :].view(np.uint64)[: _MEETING_WORDS + readers])
        """Three words that rank 0 writes, and one for each other rank, by which the ranks meet between two steps."""
        rings, at = [], mmap.PAGESIZE
        for form, size in zip(forms, sizes, strict=True):
            rings.append(RingBuffer(memory[at : at + RingBuffer.size(*form)], *form, readers))
            at += size
        self.records, self.draws, self.orders = rings
        """The three rings.

        `records` has the run's state as it holds from one step to the next. `draws` has the batches that rank 0 draws.
        `orders` says what to do with the slots of the staged model buffer: an item is the kind of order, the number of
        slots in its batch, and one of these slots.
        """

    @classmethod
    def create(cls, readers: int, slots: int, rows: int) -> RankMemory:
        """Create the memory (rank 0 only).

        readers: number of other ranks.
        slots: number of slots that the model buffer has in each direction.
        rows: most deltas in a batch of `orders`.
        """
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
