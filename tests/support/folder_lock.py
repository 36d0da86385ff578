"""Hold a folder as the Trainer of another node on this machine does."""

from __future__ import annotations

import contextlib
import fcntl
import os
from collections.abc import Iterator
from pathlib import Path


@contextlib.contextmanager
def held_by_another_node(folder: Path) -> Iterator[None]:
    """Lock a folder while the block runs. Raises `BlockingIOError` if a Trainer holds it, even one of this process."""
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        yield
    finally:
        os.close(descriptor)
