"""Lock a folder or a node name for one process: by flock(2), or by a lease on file systems without locks.

Lustre mounted without `-o flock` is such a file system. All hosts that share a folder must mount it in the same way.
"""

from __future__ import annotations

import errno
import fcntl
import os
import tempfile
from pathlib import Path

from adpsgd_node.checkpoint import lease
from adpsgd_node.checkpoint.lease import Lease
from adpsgd_node.system.file_sync import UNSUPPORTED

NO_LOCKS = UNSUPPORTED | {errno.ENOLCK}
TAKEN = frozenset({errno.EWOULDBLOCK, errno.EACCES})
"""Errors of flock(2) when another process holds the lock; SMB gives the latter."""


class Lock:
    """A lock that this process holds until it calls `close` or ends."""

    def __init__(self, fd: int, held: Lease | None) -> None:
        self.fd = fd
        """Descriptor of the lock file; the holder may write into the file who it is."""
        self._lease = held

    @property
    def by_lease(self) -> bool:
        """Whether this is a lease, because the file system has no locks."""
        return self._lease is not None

    def holds(self) -> bool:
        """Return whether the lock is still held: a lease expires when its holder is suspended for too long."""
        return self._lease is None or self._lease.holds()

    def close(self) -> None:
        """Release the lock. May be called again."""
        if self._lease is not None:
            self._lease.close()
        if self.fd >= 0:
            os.close(self.fd)
            self.fd = -1


def lock_file(path: Path) -> Lock | None:
    """Lock a file, which is created if necessary. Returns None if another process holds the lock. Raises `OSError`.

    Returns at once, unless another host has a lease that may have expired: then it takes up to `lease.EXPIRES_S`.
    """
    fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        if _flock(fd, fcntl.LOCK_EX):
            return Lock(fd, None)
        held = lease.acquire(path)
        if held is not None:
            return Lock(fd, held)
    except BlockingIOError:
        pass  # another process holds the lock
    except BaseException:
        os.close(fd)
        raise
    os.close(fd)
    return None


def is_locked(path: Path) -> bool:
    """Return whether a process holds the lock. To find out, this takes the lock for a moment."""
    try:
        fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    except OSError:
        return False
    try:
        return not _flock(fd, fcntl.LOCK_SH) and lease.is_held(path)
    except BlockingIOError:
        return True
    finally:
        os.close(fd)


def has_locks(folder: Path) -> bool:
    """Return whether files in a folder can be locked. Leaves no file behind. Raises `OSError`."""
    with tempfile.NamedTemporaryFile(dir=folder, prefix=".lock-test-") as file:
        return _flock(file.fileno(), fcntl.LOCK_EX)


def _flock(fd: int, kind: int) -> bool:
    """Lock an open file. Returns False if its file system has no locks. Raises `BlockingIOError` if it is locked."""
    try:
        fcntl.flock(fd, kind | fcntl.LOCK_NB)
    except OSError as error:
        if error.errno in TAKEN:
            raise BlockingIOError(error.errno, error.strerror) from None
        if error.errno not in NO_LOCKS:
            raise
        return False
    return True
