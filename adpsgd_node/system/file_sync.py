"""Sync files and folders to the disk, so that they survive a power cut, where the file system supports it.

SMB before Linux 4.17, VirtualBox shares and some FUSE file systems answer `fsync` with EINVAL or "not supported", for
folders or for all files. Files are written there without a sync; `can_sync` tells when to warn the user. Errors about
the data itself (EIO, ENOSPC, EDQUOT, EROFS) are raised.
"""

from __future__ import annotations

import contextlib
import errno
import os
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO

UNSUPPORTED = frozenset({errno.EINVAL, errno.EOPNOTSUPP, errno.ENOSYS, errno.ENOTTY})
"""Errors with which a file system says that it does not support a call."""


def sync_file(fd: int) -> bool:
    """Sync an open file to the disk. Returns False if its file system does not support that. Raises `OSError`."""
    try:
        os.fsync(fd)
    except OSError as error:
        if error.errno not in UNSUPPORTED:
            raise
        return False
    return True


def sync_path(path: Path) -> None:
    """Sync a file that another process has written. Raises `OSError`."""
    with path.open("rb") as file:
        sync_file(file.fileno())


def sync_folder(folder: Path) -> bool:
    """Sync a folder, so that files created or renamed in it survive a power cut. Returns and raises as `sync_file`."""
    fd = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        return sync_file(fd)
    finally:
        os.close(fd)


@contextlib.contextmanager
def write_atomically(path: Path, temporary: Path | None = None, *, syncs: bool = True) -> Iterator[BinaryIO]:
    """Yield a new file, and at the end sync it and rename it to `path`: even a power cut leaves all of it or nothing.

    temporary: its path until then, in the same folder; removed after any error. Raises `OSError`.
    syncs: False if the file's reader will call `sync_path`.
    """
    temporary = temporary or path.with_name(f".{path.name}.{os.getpid()}")
    try:
        with temporary.open("wb") as file:
            yield file
            file.flush()
            if syncs:
                sync_file(file.fileno())
        temporary.replace(path)
    except BaseException:
        with contextlib.suppress(OSError):  # the first error is the one to raise
            temporary.unlink(missing_ok=True)
        raise
    if syncs:
        sync_folder(path.parent)


def can_sync(folder: Path) -> bool:
    """Return whether a folder and the files in it can be synced. Leaves no file behind. Raises `OSError`."""
    with tempfile.NamedTemporaryFile(dir=folder, prefix=".sync-") as file:
        file.write(b"\n")
        file.flush()
        return sync_file(file.fileno()) and sync_folder(folder)
