"""Remove the files and folders that a replay has created, without failing a script that counts on them.

A script may create a folder or a cache in its first epoch, and use it in all others. So a folder comes back when the
script writes into it, and a file when the script reads it.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import uuid
from pathlib import Path

WITHDRAWN_FOLDER = "withdrawn"
FIRST_FILES, MAX_BYTES = 4, 256 << 20
"""The first files are held until the script ends, whatever their size, and further ones up to this many bytes."""


class WithdrawnFiles:
    """What one process has removed."""

    def __init__(self, folder: Path) -> None:
        """folder: the node's `SCRIPT_FOLDER`."""
        self.files: dict[str, Path | None] = {}
        """Where each file is held; None if it is gone."""
        self.folders: set[str] = set()
        self._folder, self._bytes = folder / WITHDRAWN_FOLDER, 0

    def remove(self, path: str) -> None:
        """Remove a file that is known to be the replay's. Raises `OSError`."""
        size = os.lstat(path).st_size if len(self.files) >= FIRST_FILES else 0
        self.files[path] = None
        if self._bytes + size <= MAX_BYTES:
            self._bytes += size
            with contextlib.suppress(OSError):
                self._folder.mkdir(exist_ok=True)
                shutil.move(path, held := self._folder / uuid.uuid4().hex, shutil.copyfile)
                self.files[path] = held
        Path(path).unlink(missing_ok=True)

    def remove_folder(self, path: str) -> None:
        """Remove a folder if it is empty."""
        with contextlib.suppress(OSError):
            if path != os.getcwd():
                os.rmdir(path)
                self.folders.add(path)

    def bring_back_folder_of(self, path: str) -> None:
        if (folder := os.path.dirname(path)) in self.folders:
            self.folders.discard(folder)
            with contextlib.suppress(OSError):  # the script's own call then fails
                os.makedirs(folder)

    def bring_back(self, path: str) -> bool:
        """Put a file in its place again, if it is held and that place is free; return whether it was."""
        if (held := self.files.get(path)) is not None and not os.path.lexists(path):
            self.bring_back_folder_of(path)
            with contextlib.suppress(OSError):
                shutil.move(held, path, shutil.copyfile)
                return True
        return False

    def drop(self, path: str) -> None:
        """Stop holding a file that the script has removed or written again."""
        if (held := self.files.get(path)) is not None:
            self.files[path] = None
            with contextlib.suppress(OSError):
                held.unlink()

    def clear(self) -> None:
        """Free the room of all files that the node's scripts have held."""
        shutil.rmtree(self._folder, ignore_errors=True)
