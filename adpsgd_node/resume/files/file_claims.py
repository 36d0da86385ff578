"""Choose one writer for each file when several nodes run their scripts in one folder, such as a home on NFS.

A script claims a file by a read lock on one byte of its own source file, far beyond that file's end. The file's name
gives a stretch of bytes, and the node gives the byte in it. Unlike a marker file, a lock ends with its process, and is
not copied with the project. NFS passes on no locks of folders, so the working folder itself is locked only if the
script's file is not on the same file system.
"""

from __future__ import annotations

import fcntl
import hashlib
import os
import secrets
import struct
import time

from adpsgd_node.system.source_files import is_installed

MAX_CLAIMS = 1024
"""Most files that one script claims, as the kernel searches all locks of a file for each new one."""
MAX_TRIES, MAX_PAUSE_MS = 20, 10
"""How often two scripts that claim a file at the same moment try again, and the longest pause before that."""
NOTHING = -1
"""The size of a file that is missing."""
THE_FOLDER = "."
"""The name that all scripts in a working folder hold together."""

_FLOCK = struct.Struct("hhqqi4x")
"""`struct flock` of fcntl(2): type, whence, start, length, and the process, which is 0 for these locks."""
_F_OFD_GETLK, _F_OFD_SETLK = 36, 37
"""Locks that belong to an open file, not to a process. A Python built with old headers lacks these names."""
_FIRST_BYTE, _NAME_BITS = 1 << 62, 36
_SLOTS = 1 << 24
"""A name has so many bytes for nodes, and then as many for the size of its file."""


class FileClaims:
    """The claims of one process. All methods raise `OSError` on a file system without locks."""

    def __init__(self, run: str, node: str, folder: str, script: str) -> None:
        """run: the same text in all scripts that compete. folder: the working folder. script: the script's file."""
        self._run, self._slot = run, _number(node) % _SLOTS
        is_beside = os.path.isfile(script) and os.stat(script).st_dev == os.stat(folder).st_dev
        self._locked = os.open(script if is_beside else folder, os.O_RDONLY)
        self._device = os.fstat(self._locked).st_dev
        self._folder = os.path.dirname(os.path.realpath(script)) if is_beside else os.path.realpath(folder)
        """Names are relative to this folder, as machines may mount the file system in different places."""
        self._held: set[str] = set()
        self._with_size: set[str] = set()

    def name_of(self, path: str) -> str:
        """Return the name by which all scripts know a real path; empty if no claim may cover that path.

        Only the file system that passes on the locks is known to be shared. Caches are made to have several writers.
        """
        if is_installed(path) or not os.path.isdir(folder := os.path.dirname(path)):
            return ""
        relative, found = os.path.relpath(path, self._folder), os.stat(folder)
        if found.st_dev != self._device or any(map(_is_cache, os.path.dirname(relative).split(os.sep))):
            return ""
        # The inode alone is not enough, as a new folder may get that of one which another script has removed.
        return f"{found.st_ino}/{relative}"

    def holds(self, name: str) -> bool:
        return name in self._held

    def is_of_peer(self, name: str) -> bool:
        """Return whether the script of another node holds a name. The processes of one node do not compete."""
        first, own = self._first_byte(name), self._slot
        stretches = (first, own), (first + own + 1, _SLOTS - own - 1)
        return any(length and self._held_byte(start, length) is not None for start, length in stretches)

    def hold(self, name: str) -> None:
        """Hold a name, whoever else does."""
        if len(self._held) < MAX_CLAIMS:
            self._lock(_F_OFD_SETLK, fcntl.F_RDLCK, self._first_byte(name) + self._slot)
            self._held.add(name)

    def claim(self, name: str) -> bool:
        """Hold a name unless a peer does; return whether this script may write the file."""
        for _ in range(MAX_TRIES if name not in self._held else 0):
            if self.is_of_peer(name):
                return False
            self.hold(name)
            if not self.is_of_peer(name):
                break
            self._lock(_F_OFD_SETLK, fcntl.F_UNLCK, self._first_byte(name) + self._slot)
            self._held.discard(name)
            time.sleep(secrets.randbelow(MAX_PAUSE_MS * 1000) / 1e6)  # `random` belongs to the script
        return True

    def begins_to_append(self, name: str, path: str) -> None:
        """Publish the size that a claimed log has before this script first appends to it."""
        if name in self._held and name not in self._with_size:
            self._with_size.add(name)
            if (byte := (os.path.getsize(path) if os.path.exists(path) else NOTHING) - NOTHING) < _SLOTS:
                self._lock(_F_OFD_SETLK, fcntl.F_RDLCK, self._first_byte(name) + _SLOTS + byte)

    def size_before_peer(self, name: str) -> int | None:
        """Return the size of a log before a peer's script began to append to it; None if that is not known."""
        first = self._first_byte(name) + _SLOTS
        byte = self._held_byte(first, _SLOTS)
        return byte - first + NOTHING if byte is not None and self.is_of_peer(name) else None

    def _first_byte(self, name: str) -> int:
        return _FIRST_BYTE + _number(f"{self._run}/{name}") % (1 << _NAME_BITS) * 2 * _SLOTS

    def _held_byte(self, start: int, length: int) -> int | None:
        """Return a byte of a stretch that another process has locked."""
        kind, _, byte, *_ = self._lock(_F_OFD_GETLK, fcntl.F_WRLCK, start, length)
        return None if kind == fcntl.F_UNLCK else max(byte, start)

    def _lock(self, command: int, kind: int, start: int, length: int = 1) -> tuple[int, ...]:
        return _FLOCK.unpack(fcntl.fcntl(self._locked, command, _FLOCK.pack(kind, os.SEEK_SET, start, length, 0)))


def _number(text: str) -> int:
    return int.from_bytes(hashlib.blake2b(os.fsencode(text), digest_size=8).digest())


def _is_cache(folder_name: str) -> bool:
    return folder_name == "__pycache__" or (folder_name.startswith(".") and folder_name != os.pardir)
