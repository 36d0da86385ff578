"""Make one process's writes to shared memory visible to another process in their order.

A process hands data over by writing the data first, and then a counter or a flag. x86-64 keeps that order by itself, so
nothing here changes any object there. ARM may reorder both the writes and the reads. On such a processor, each access
to a counter or a flag therefore lies between two fences: it releases all accesses before it, and acquires for all
accesses after it. The data itself, such as a chunk of the model, needs no fence.
"""

from __future__ import annotations

import platform
from typing import TYPE_CHECKING, Any, TypeVar, cast

import numpy as np

from adpsgd_node.errors import ConfigError

REORDERS = platform.machine() != "x86_64"

Words = TypeVar("Words")

try:
    from adpsgd_node.kernels import _fused

    fence = _fused.fence
except ImportError:  # installed without a compiler

    def fence() -> None:
        raise ConfigError(
            f"on {platform.machine()}, adpsgd-node needs its compiled part to share memory with the script, but it was "
            "installed without a C compiler: install gcc and Python's headers, and then install adpsgd-node again with "
            "pip's options --force-reinstall --no-deps --no-cache-dir"
        )


def ordered(words: Words) -> Words:
    """Return an array or a memoryview of counters, whose items are read and written between fences."""
    return cast("Words", np.asarray(words).view(_OrderedArray)) if REORDERS else words


class _OrderedArray(np.ndarray[Any, Any]):
    def __getitem__(self, index: Any) -> Any:
        fence()
        value = super().__getitem__(index)
        fence()
        return value.item() if isinstance(value, np.generic) else value  # as a memoryview does

    def __setitem__(self, index: Any, value: Any) -> None:
        fence()
        super().__setitem__(index, value)
        fence()


class OrderedFields:
    """A base for structures of ctypes, whose fields are read and written between fences."""

    __slots__ = ()

    if REORDERS and not TYPE_CHECKING:

        def __getattribute__(self, name: str) -> Any:
            fence()
            value = super().__getattribute__(name)
            fence()
            return value

        def __setattr__(self, name: str, value: Any) -> None:
            fence()
            super().__setattr__(name, value)
            fence()
