"""Lock a file on a local disk for one process, by flock(2)."""

from __future__ import annotations

import fcntl
import os
from pathlib import Path


class Lock:
    """A lock that this process holds until it calls `close` or ends."""

    def __init__(self, fd: int) -> None:
        self.fd = fd
        """Descriptor of the lock file; the holder may write into the file who it is."""

    def close(self) -> None:
        """Release the lock. May be called again."""
        if self.fd >= 0:
            os.close(self.fd)
            self.fd = -1


def lock_file(path: Path) -> Lock | None:
    """Lock a file, which is created if necessary. Returns None if another process holds the lock. Raises `OSError`."""
    fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        os.close(fd)
        if isinstance(error, BlockingIOError):
            return None
        raise
    return Lock(fd)


def is_locked(path: Path) -> bool:
    """Return whether a process holds the lock. To find out, this takes the lock for a moment."""
    try:
        with path.open("rb") as file:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except OSError as error:
        return isinstance(error, BlockingIOError)
    return False
