"""Find and hash the Python files of the user's project, as opposed to those of Python and of installed packages."""

from __future__ import annotations

import contextlib
import hashlib
import itertools
import os
from collections import deque
from collections.abc import Iterator
from pathlib import Path

MAX_SOURCE_BYTES = 4 << 20
"""Only the first so many bytes of a file are read."""
MAX_FOLDERS = 500
MAX_ENTRIES = 2000
"""Most folders that are searched, and most entries that are read of each: a data set may have millions of files."""

_INSTALLED = ("site-packages", "dist-packages")
_NOT_SOURCE = (*_INSTALLED, "__pycache__", "node_modules", "wandb")
"""W&B keeps copies of the script in its folder."""
_ENVIRONMENT = ("pyvenv.cfg", "conda-meta")
_LIBRARIES = (os.path.dirname(contextlib.__file__) + os.sep, os.path.dirname(os.path.dirname(__file__)) + os.sep)
"""The standard library, and this package, which may be an editable install."""


def is_installed(path: str) -> bool:
    """Return whether a file belongs to Python or to a package in an environment. It does not access the disk."""
    return path.startswith(_LIBRARIES) or any(f"{os.sep}{folder}{os.sep}" in path for folder in _INSTALLED)


def is_command(path: Path) -> bool:
    """Return whether a script is the stub that an installer writes for a console command; it differs by machine."""
    return path.parent.name == "bin" and path.suffix != ".py" and any(path.parents[1].glob("lib*/python*"))


def read_source(path: Path) -> bytes | None:
    """Return the content of a file with Unix line endings; None if it is not a regular file that can be read."""
    with contextlib.suppress(OSError):
        if path.is_file():  # opening a named pipe would block
            with path.open("rb") as file:
                return file.read(MAX_SOURCE_BYTES).replace(b"\r\n", b"\n")
    return None


def source_digests(paths: Iterator[tuple[str, Path]], most: int) -> dict[str, bytes]:
    """Return the SHA-256 of the first `most` files by their given names, without those that cannot be read."""
    contents = ((name, read_source(path)) for name, path in itertools.islice(paths, most))
    return {name: hashlib.sha256(content).digest() for name, content in contents if content is not None}


def python_files(root: Path) -> Iterator[str]:
    """Yield the relative paths of the `.py` files below a folder, the nearest first.

    Hidden folders, environments and links to folders are left out.
    """
    folders, room = deque([root]), MAX_FOLDERS - 1
    while folders:
        folder = folders.popleft()
        try:
            with os.scandir(folder) as found:
                entries = sorted(itertools.islice(found, MAX_ENTRIES), key=lambda entry: entry.name)
            inner = {entry.name for entry in entries if entry.is_dir(follow_symlinks=False)}
        except OSError:
            continue
        if folder != root and any(entry.name in _ENVIRONMENT for entry in entries):
            continue
        for name in (entry.name for entry in entries if not entry.name.startswith(".")):
            if name not in inner and name.endswith(".py"):
                yield str((folder / name).relative_to(root))
            elif name in inner and name not in _NOT_SOURCE and room:
                folders.append(folder / name)
                room -= 1
