"""Store how one path was before a replay changed it, and how the replay has left it.

Up to three files lie in `ASIDE_FOLDER` for each path:

| suffix     | holds                                                                                        |
|------------|----------------------------------------------------------------------------------------------|
| `.json`    | the *note*: the path, and what it was. Without a note, the other two files mean nothing      |
| `.content` | the earlier content, unless the replay has only appended to the file                         |
| `.seal`    | the file's stamp after the replay's last change; no stamp while a change is under way        |

Format 1 has only notes of files, without inode and checksum, and no seals.
"""

from __future__ import annotations

import contextlib
import enum
import functools
import hashlib
import json
import os
import shutil
import stat
import zlib
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from adpsgd_node.system.file_sync import sync_file, sync_folder

ASIDE_FOLDER = "aside"
FORMAT = 2
FOLDER_STAMP = [-1]
LONGEST_WRITE_S = 600
"""A file that was changed so much later than its seal is not the result of a change that was under way."""

_SEAL_BYTES, _CHECKED_BYTES = 160, 4096


class Change(enum.Enum):
    """What the script is about to do to a file, which decides the cheapest way to keep its content."""

    APPEND = enum.auto()
    """The size is enough."""
    OVERWRITE = enum.auto()
    """The file can be moved away, as the script creates a new one."""
    UNLINK = enum.auto()
    """A hard link is enough, as the script only removes or replaces the name."""
    MODIFY = enum.auto()
    """The file must be copied, as the script goes on to use its content."""


class PathKind(enum.StrEnum):
    """What a path was. A symbolic link counts as a file."""

    FILE = "file"
    FOLDER = "folder"
    ABSENT = "absent"


@dataclass(frozen=True, slots=True)
class AsideFile:
    """One path as it was. All methods raise `OSError`, and may be called again after a crash."""

    note: Path
    path: str
    kind: PathKind
    size: int = 0
    modified_ns: int = 0
    inode: int = 0
    checksum: int | None = None
    """Of the last bytes of a file, or of the names in a folder."""

    @classmethod
    def create(cls, folder: Path, path: str, *, as_absent: bool = False) -> AsideFile:
        """Write the note for a path. folder: the node's `SCRIPT_FOLDER`."""
        file = cls(note_of(folder, path), path, PathKind.ABSENT)
        if os.path.lexists(path) and not as_absent:
            found = os.lstat(path)
            kind = PathKind.FOLDER if stat.S_ISDIR(found.st_mode) else PathKind.FILE
            checksum = _checksum(path, found.st_size)
            file = cls(file.note, path, kind, found.st_size, found.st_mtime_ns, found.st_ino, checksum)
        file.note.parent.mkdir(exist_ok=True)
        file.seal()
        fields = {name: getattr(file, name) for name in ("path", "kind", "size", "modified_ns", "inode", "checksum")}
        file._partial.write_text(json.dumps({"format": FORMAT, **fields}))
        file._partial.replace(file.note)
        return file

    @classmethod
    def read(cls, note: Path) -> AsideFile | None:
        """Return the path of a note; None if the note is missing or damaged, or has an unknown format."""
        with contextlib.suppress(OSError, ValueError):
            stored = json.loads(note.read_bytes())
            match stored:
                case {"format": 1 | 2, "path": str(path), "size": int(size), "modified_ns": int(time_ns)}:
                    kind = PathKind(stored.get("kind", PathKind.FILE))
                    return cls(note, path, kind, size, time_ns, stored.get("inode", 0), stored.get("checksum"))
        return None

    @property
    def content(self) -> Path:
        return self.note.with_suffix(".content")

    @property
    def has_content(self) -> bool:
        return os.path.lexists(self.content)

    @property
    def _partial(self) -> Path:
        return self.note.with_suffix(".partial")

    @property
    def _seal(self) -> Path:
        return self.note.with_suffix(".seal")

    # Who has written the present file

    def seal(self) -> None:
        """Note that the replay has made the path as it is."""
        self._write_seal(stamp_of(self.path))

    def unseal(self) -> None:
        """Note that a change is under way."""
        self._write_seal(None)

    def sealed_stamp(self) -> object:
        """Return the stamp with which the replay has left the path; None if that is not known."""
        return self._read_seal()[0]

    def has_other_writer(self) -> bool:
        """Return whether a file that does not match its seal was evidently written after the replay's last change."""
        stamp, boot = self._read_seal()
        if stamp is not None and boot == _boot():  # seals are not synced, so a power cut may leave an earlier one
            return True
        sealed_at = (self._seal if self._seal.exists() else self.note).stat().st_mtime
        return os.lstat(self.path).st_mtime > sealed_at + LONGEST_WRITE_S

    def has_earlier_content(self) -> bool:
        """Return whether the present file still begins as it did, or the present folder has the names that it had."""
        return self.checksum in (None, _checksum(self.path, self.size))

    def _write_seal(self, stamp: list[int] | None) -> None:
        descriptor = os.open(self._seal, os.O_WRONLY | os.O_CREAT, 0o666)
        try:
            os.write(descriptor, json.dumps([stamp, _boot()]).encode().ljust(_SEAL_BYTES))
        finally:
            os.close(descriptor)

    def _read_seal(self) -> tuple[object, object]:
        with contextlib.suppress(OSError, ValueError, TypeError):
            stamp, boot = json.loads(self._seal.read_bytes())
            return stamp, boot
        return None, None

    # The earlier content

    def keep(self, change: Change) -> None:
        """Keep the file's content on the disk, so that this change does not destroy it."""
        _sync(self.note)
        if os.lstat(self.path).st_nlink == 1:  # else the script could still change the content by its other name
            with contextlib.suppress(OSError):  # another file system, or one without links
                if change is Change.OVERWRITE:
                    os.rename(self.path, self.content)
                elif change is Change.UNLINK:
                    os.link(self.path, self.content, follow_symlinks=False)
        if not self.has_content:
            try:
                copy_durably(self.path, self._partial)
                self._partial.replace(self.content)
            finally:
                self._partial.unlink(missing_ok=True)
        sync_folder(self.note.parent)
        sync_folder(self.note.parent.parent)
        if change is Change.OVERWRITE:
            with contextlib.suppress(OSError):  # a file that is mounted by itself can only be overwritten
                os.unlink(self.path)

    def replace_by_copy(self) -> None:
        """Give the present file content of its own, which its other hard links do not share."""
        self.unseal()
        try:
            copy_durably(self.path, self._partial)
            copy_durably(self._partial, self.path)
        finally:
            self._partial.unlink(missing_ok=True)

    def drop_unused_link(self) -> None:
        """Give up a hard link if the script's call has not removed the name, as the next write would change both."""
        with contextlib.suppress(FileNotFoundError, NotADirectoryError):
            if os.path.samestat(os.lstat(self.content), os.lstat(self.path)):
                self.content.unlink()

    def restore(self, *, in_place: bool) -> None:
        """Make a file as it was, whatever it holds. in_place: keep its inode, as the script goes on writing to it."""
        self.unseal()
        if not self.has_content:
            self._cut(self.path)
            return
        self._cut(self.content)
        os.makedirs(folder := Path(self.path).parent, exist_ok=True)
        if (present := stamp_of(self.path)) == FOLDER_STAMP:
            os.rmdir(self.path)
        elif present:  # a file that has kept its inode may have other names, and other readers
            in_place |= present[2] == self.inode and os.lstat(self.path).st_nlink > 1
        if in_place and not (self.content.is_symlink() or os.path.islink(self.path)):
            copy_durably(self.content, self.path, in_place=True)
        else:
            try:
                os.replace(self.content, self.path)
            except OSError:  # another file system
                copy_durably(self.content, self.path)
        sync_folder(folder)

    def restore_time(self, path: str | Path) -> None:
        with contextlib.suppress(OSError):  # some shares refuse this
            os.utime(path, ns=(self.modified_ns, self.modified_ns), follow_symlinks=False)

    def discard(self) -> None:
        """Give up the earlier file."""
        for path in (self.content, self._partial, self.note, self._seal):
            path.unlink(missing_ok=True)

    def _cut(self, path: str | Path) -> None:
        """Remove what the replay has appended."""
        if not os.path.islink(path) and os.path.getsize(path) > self.size:
            os.truncate(path, self.size)
        self.restore_time(path)


def note_of(folder: Path, path: str) -> Path:
    return folder / ASIDE_FOLDER / f"{hashlib.sha256(os.fsencode(path)).hexdigest()[:32]}.json"


def aside_files(folder: Path) -> Iterator[AsideFile]:
    """Yield the paths that have a note in a node's `SCRIPT_FOLDER`."""
    yield from filter(None, map(AsideFile.read, sorted((folder / ASIDE_FOLDER).glob("?" * 32 + ".json"))))


def stamp_of(path: str) -> list[int]:
    """Return size, time and inode of a file; `FOLDER_STAMP` for a folder; an empty list if the path does not exist."""
    try:
        found = os.lstat(path)
    except (FileNotFoundError, NotADirectoryError):
        return []
    return FOLDER_STAMP if stat.S_ISDIR(found.st_mode) else [found.st_size, found.st_mtime_ns, found.st_ino]


def copy_durably(source: str | Path, target: str | Path, *, in_place: bool = False) -> None:
    """Copy a file or a link, and sync it. The caller syncs the folder. in_place: keep the target's inode."""
    if in_place:
        with open(source, "rb") as old, open(target, "r+b") as new:  # emptying a mapped file could crash the script
            shutil.copyfileobj(old, new)
            new.truncate()
    else:
        with contextlib.suppress(OSError):  # a file that is mounted by itself can only be overwritten
            os.unlink(target)
        shutil.copyfile(source, target, follow_symlinks=False)
    with contextlib.suppress(OSError):  # some shares refuse `chmod` and `utime`
        shutil.copystat(source, target, follow_symlinks=False)
    if not os.path.islink(target):
        _sync(target)


def _sync(path: str | Path) -> None:
    with open(path, "rb") as file:
        sync_file(file.fileno())


def _checksum(path: str, size: int) -> int | None:
    with contextlib.suppress(OSError):
        if stat.S_ISDIR(mode := os.lstat(path).st_mode):
            return zlib.crc32(b"/".join(sorted(os.listdir(os.fsencode(path)))))
        if stat.S_ISREG(mode):
            with open(path, "rb") as file:
                return zlib.crc32(file.read(size - file.seek(max(0, size - _CHECKED_BYTES))))
    return None


@functools.cache
def _boot() -> str:
    """Return a text that changes when the machine boots; empty if the system has none."""
    with contextlib.suppress(OSError):
        return Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    return ""
