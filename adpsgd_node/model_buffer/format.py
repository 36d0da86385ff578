"""Compute where each array of a model buffer lies in its memory, and the bytes that identify a model buffer."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np
import numpy.typing as npt

from adpsgd_node.model_buffer.header import HEADER_BYTES
from adpsgd_node.model_buffer.layout import Layout

BLOCK_ELEMENTS = 65536
"""Elements that the redo log of a fold holds. In numpy, 25 M elements take 16 ms in blocks of 256 KiB, and 40 ms in
blocks of 16 KiB."""

_PAGE = 4096
_MAGIC = 0x414450534750_4C01


def identity_of(layout: Layout, kind: int) -> npt.NDArray[np.uint8]:
    """Return the bytes that identify a model buffer: magic number, kind, sizes and schema."""
    numbers = np.array([_MAGIC, kind, layout.elements, len(layout.chunks), layout.chunk_bytes], np.uint64)
    return np.frombuffer(numbers.tobytes() + layout.schema, np.uint8)


def offsets_of(sizes: Mapping[str, int]) -> dict[str, int]:
    """Return the offset of each array, given the sizes in bytes. Each starts on a new page; `end` is the total size."""
    offsets: dict[str, int] = {}
    at = HEADER_BYTES
    for name, size in sizes.items():
        offsets[name] = at
        at += -(-size // _PAGE) * _PAGE
    offsets["end"] = at
    return offsets
