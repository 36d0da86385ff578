"""Warn if the scripts of two nodes write to the same folder, as in a home on NFS.

A script that writes to a folder holds a read lock on one byte of its own source file, far beyond that file's end. The
byte's number follows from the run and the folder, so another holder of that lock is another node that writes there.
Unlike a marker file, the lock ends with its process, and is not copied with the project. NFS passes on no locks of
folders, so the working folder itself is locked only if the script's file is not on the same file system.
"""

from __future__ import annotations

import atexit
import contextlib
import fcntl
import functools
import os
import struct
import sys
import time
import zlib

from adpsgd_node.resume.files.file_watch import WATCHED
from adpsgd_node.system.source_files import is_installed
from adpsgd_node.trainer.reporting.warning import warn

MAX_FOLDERS = 64
"""Most folders that are watched."""
CHECK_AGAIN_S = 1.0
"""Shortest time between two checks of the same folder, as each is a call to the file server."""

_FLOCK = struct.Struct("hhqqi4x")
"""`struct flock` of fcntl(2): type, whence, start, length, and the process, which is 0 for these locks."""
_FIRST_BYTE = 1 << 40
_F_OFD_GETLK, _F_OFD_SETLK = 36, 37
"""Locks that belong to an open file, not to a process. A Python built with old headers lacks these names."""


class SharedFolder:
    """Watches the folders below one script's working folder to which that script writes."""

    def __init__(self, run: str, folder: str, script: str) -> None:
        """folder: the real path of the working folder. script: the script's file. Raises `OSError`."""
        self._run, self._folder, self._pid = run, os.path.join(folder, ""), os.getpid()
        is_beside = os.path.isfile(script) and os.stat(script).st_dev == os.stat(folder).st_dev
        self._locked = os.open(script if is_beside else folder, os.O_RDONLY)
        self._checked_at: dict[str, float] = {}
        self._has_warned = False

    def note(self, path: str, writes: bool) -> None:
        """Note that the script opens the file at this real path."""
        if not writes or self._has_warned or not path.startswith(self._folder) or is_installed(path):
            return
        folder, now = os.path.dirname(path), time.monotonic()
        if "/." in folder[len(self._folder) - 1 :] or folder.endswith("__pycache__"):  # caches are made to be shared
            return
        checked_at = self._checked_at.get(folder)
        if len(self._checked_at) < MAX_FOLDERS if checked_at is None else now - checked_at >= CHECK_AGAIN_S:
            self._checked_at[folder] = now
            self._check(folder)

    def check_all(self) -> None:
        """Check each folder once more, as the other script may have written there only after this one."""
        for folder in list(self._checked_at) if os.getpid() == self._pid else ():
            self._check(folder)

    def _check(self, folder: str) -> None:
        with contextlib.suppress(OSError):  # the folder is gone, or its file system has no locks
            # The inode alone is not enough, as a new folder may get that of one which another script has removed.
            name = f"{self._run}/{os.stat(folder).st_ino}/{os.path.relpath(folder, self._folder)}"
            byte = _FIRST_BYTE + zlib.crc32(os.fsencode(name))
            self._lock(_F_OFD_SETLK, fcntl.F_RDLCK, byte)
            if not self._has_warned and self._lock(_F_OFD_GETLK, fcntl.F_WRLCK, byte) != fcntl.F_UNLCK:
                self._has_warned = True
                warn(
                    f"the script of another node writes to the same folder as this one, {folder}, so the scripts may "
                    "overwrite or remove each other's files, and crash. Start each node in a working folder of its "
                    "own, or give each script its own folder for its output"
                )

    def _lock(self, command: int, kind: int, byte: int) -> int:
        """Set or test a lock of one byte. A test returns the kind of another holder's lock, or `F_UNLCK`."""
        return int(_FLOCK.unpack(fcntl.fcntl(self._locked, command, _FLOCK.pack(kind, os.SEEK_SET, byte, 1, 0)))[0])


@functools.cache
def watch_folder(run: str, folder: str) -> None:
    """Watch this script's writes until it ends. A second call does nothing, as the script would find its own lock."""
    with contextlib.suppress(OSError):  # the script has removed its working folder
        watch = SharedFolder(run, folder, getattr(sys.modules.get("__main__"), "__file__", None) or "")
        WATCHED.listeners.append(watch.note)
        atexit.register(watch.check_all)
