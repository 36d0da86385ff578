"""Warn if scripts that call `join` on two nodes write to the same folder, as in a home on NFS.

Such a script is written for several nodes, so its files stay as it writes them. For unchanged scripts, see
`resume/files/shared_files.py`.
"""

from __future__ import annotations

import atexit
import contextlib
import functools
import os
import secrets
import sys
import time

from adpsgd_node.resume.files.file_claims import FileClaims
from adpsgd_node.resume.files.file_watch import WATCHED
from adpsgd_node.trainer.reporting.warning import warn

MAX_FOLDERS = 64
"""Most folders that are watched."""
CHECK_AGAIN_S = 1.0
"""Shortest time between two checks of the same folder, as each is a call to the file server."""


class SharedFolder:
    """Watches the folders below one script's working folder to which that script writes."""

    def __init__(self, run: str, folder: str, script: str) -> None:
        """folder: the real path of the working folder. script: the script's file. Raises `OSError`."""
        self._folder, self._pid = os.path.join(folder, ""), os.getpid()
        self._claims = FileClaims(run, secrets.token_hex(), folder, script)
        self._checked_at: dict[str, float] = {}
        self._has_warned = False

    def note(self, path: str, writes: bool) -> None:
        """Note that the script opens the file at this real path."""
        if not writes or self._has_warned or not path.startswith(self._folder):
            return
        folder, now = os.path.dirname(path), time.monotonic()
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
            if self._has_warned or not (name := self._claims.name_of(os.path.join(folder, "any file"))):
                return
            self._claims.hold(name)
            if self._claims.is_of_peer(name):
                self._has_warned = True
                warn(
                    f"the script of another node writes to the same folder as this one, {folder}, so the scripts may "
                    "overwrite or remove each other's files, and crash. Start each node in a working folder of its "
                    "own, or give each script its own folder for its output"
                )


@functools.cache
def watch_folder(run: str, folder: str) -> None:
    """Watch this script's writes until it ends. A second call does nothing, as the script would find its own lock."""
    with contextlib.suppress(OSError):  # the script has removed its working folder
        if WATCHED.shared is None:
            watch = SharedFolder(run, folder, getattr(sys.modules.get("__main__"), "__file__", None) or "")
            WATCHED.listeners.append(watch.note)
            atexit.register(watch.check_all)
