"""The memory that a reader locks is a shared mapping, which Linux never copies for a forked worker."""

from __future__ import annotations

from pathlib import Path

import numpy as np

from adpsgd_node.trainer.device.reader import SteppedReader
from support.fake_cuda import CPU


def is_shared(memory: np.ndarray) -> bool:
    for line in Path("/proc/self/maps").read_text().splitlines():
        span, rights, *_ = line.split()
        start, stop = (int(address, 16) for address in span.split("-"))
        if start <= memory.ctypes.data <= stop - memory.nbytes:
            return rights.endswith("s")
    return False


def test_the_pieces_of_a_checkpoint_are_in_shared_memory() -> None:
    locked: list[np.ndarray] = []
    SteppedReader(CPU, lambda memory, _: locked.append(memory), 4096)
    (memory,) = locked
    assert is_shared(memory)
    assert not is_shared(memory.copy())
