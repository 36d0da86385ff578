"""Know which files this start of the script has written, and whether another program has replaced them since.

On a volume that machines share, that program is usually the script of another node.
"""

from __future__ import annotations

import contextlib
import os
import zlib
from collections.abc import Collection
from typing import NamedTuple

from adpsgd_node.resume.files.model_files import is_model
from adpsgd_node.resume.files.written_files import MAX_FILES

_TAIL_BYTES = 1 << 16
"""A file of `torch.save` ends with the checksums of its tensors, and one of safetensors with its last tensor."""


class Version(NamedTuple):
    """Changes with a file. A model has a checksum and no time, so scripts that save the same model get equal values."""

    size: int = -1
    time_ns: int | None = None
    checksum: int | None = None


class OwnVersions:
    """The files of one process."""

    def __init__(self) -> None:
        self.unread: set[str] = set()
        """The files that the script is writing, or has written since the last `read`."""
        self._versions: dict[str, Version] = {}

    def __contains__(self, path: str) -> bool:
        return path in self.unread or path in self._versions

    def add(self, path: str) -> None:
        """Count what a file holds at the next `read` as the script's."""
        self.unread.add(path)

    def discard(self, path: str) -> None:
        self.unread.discard(path)
        self._versions.pop(path, None)

    def read(self, *, except_for: Collection[str]) -> None:
        """Note the versions that the script has finished. except_for: the files that it still has open."""
        for path in self.unread.difference(except_for):
            self.unread.discard(path)
            if path in self._versions or len(self._versions) < MAX_FILES:
                self._versions[path] = version_of(path)

    def has_saved_model(self, path: str) -> bool:
        """Return whether the script has saved a model at this path, also if another program has taken it at once."""
        return path in self._versions and self._versions[path].time_ns is None

    def is_unchanged(self, path: str) -> bool:
        """Return whether a file is as the script has written it."""
        return path in self.unread or self._versions.get(path) == version_of(path)


def version_of(path: str) -> Version:
    """Return the present version of a file; the default for a missing one."""
    with contextlib.suppress(OSError):
        found = os.lstat(path)
        if not is_model(path):
            return Version(found.st_size, time_ns=found.st_mtime_ns)
        with open(path, "rb") as file:
            file.seek(max(0, found.st_size - _TAIL_BYTES))
            return Version(found.st_size, checksum=zlib.crc32(file.read(_TAIL_BYTES)))
    return Version()
