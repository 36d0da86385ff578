"""The file operations on which the safety of checkpoints depends.

A crash may happen between any two of them; `Store` recognizes the incomplete files that it leaves.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import shutil
from collections.abc import Iterable, Iterator
from pathlib import Path

from adpsgd_node.checkpoint.manifest import StoredFile
from adpsgd_node.errors import CheckpointError
from adpsgd_node.system.file_sync import sync_file, sync_path
from adpsgd_node.text import binary_size


class FileWriter:
    """Writes one file and computes its digest meanwhile; `close` syncs the file to the disk."""

    def __init__(self, path: Path) -> None:
        self._name = path.name
        self._file = path.open("xb")
        self._digest = hashlib.sha256()
        self._size_bytes = 0

    def write(self, parts: Iterable[bytes | memoryview]) -> None:
        for part in parts:
            self._digest.update(part)
            self._size_bytes += self._file.write(part)

    def close(self) -> StoredFile:
        """Flush, sync and close the file. Returns its name, size and digest."""
        try:
            self._file.flush()
            sync_file(self._file.fileno())
        finally:
            self._file.close()
        return StoredFile(self._name, self._size_bytes, self._digest.hexdigest())

    def abandon(self) -> None:
        """Close the file without syncing it, complete or not."""
        self._file.close()


@contextlib.contextmanager
def reading(path: Path) -> Iterator[None]:
    """Raise `CheckpointError` with the whole path for an `OSError`, or for one that begins with the file's name."""
    try:
        yield
    except OSError as error:
        raise CheckpointError(f"{path} cannot be read: {error.strerror or error}") from None
    except CheckpointError as error:
        raise CheckpointError(f"{path.parent}/{error}") from None


def read_small(path: Path, most: int) -> bytes:
    """Read a file of up to `most` bytes. Raises `OSError`, or `CheckpointError` beginning with the file's name."""
    with path.open("rb") as file:
        text = file.read(most + 1)
    if len(text) > most:
        raise CheckpointError(f"{path.name} is damaged: it is larger than {binary_size(most)}, the limit for this file")
    return text


def digest_of(path: Path) -> StoredFile:
    """Read a whole file, and return its name, size and digest."""
    with path.open("rb") as file:
        digest = hashlib.file_digest(file, "sha256")
        return StoredFile(path.name, file.tell(), digest.hexdigest())


def stored(name: str, content: bytes) -> StoredFile:
    """Return the name, size and digest of a file with this content."""
    return StoredFile(name, len(content), hashlib.sha256(content).hexdigest())


def link(source: Path, target: Path) -> None:
    """Hard-link a file that never changes to a second path; where links are not supported, write a synced copy."""
    try:
        os.link(source, target)
        return
    except FileNotFoundError:
        raise
    except OSError:
        shutil.copyfile(source, target)
    sync_path(target)
