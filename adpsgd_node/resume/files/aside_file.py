"""Set a file aside before the script changes it, and put it back, also from another process after a crash.

Each such file has a *note* with its path, size and time, which is written first and removed last. The file's content
lies beside the note, unless the script has only appended to the file. A crash at any point leaves a state from which
`put_back` gives the earlier file.
"""

from __future__ import annotations

import contextlib
import enum
import hashlib
import json
import os
import shutil
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

ASIDE_FOLDER = "aside"
FORMAT = 1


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


@dataclass(frozen=True, slots=True)
class AsideFile:
    """One file as it was. All methods raise `OSError`."""

    note: Path
    path: str
    size: int
    modified_ns: int

    @classmethod
    def create(cls, folder: Path, path: str) -> AsideFile | None:
        """Write the note for a file; return None if another rank has done so."""
        found = os.lstat(path)
        note = folder / ASIDE_FOLDER / f"{hashlib.sha256(os.fsencode(path)).hexdigest()[:32]}.json"
        note.parent.mkdir(exist_ok=True)
        with contextlib.suppress(FileExistsError), note.open("x") as file:
            json.dump({"format": FORMAT, "path": path, "size": found.st_size, "modified_ns": found.st_mtime_ns}, file)
            return cls(note, path, found.st_size, found.st_mtime_ns)
        return None

    @property
    def content(self) -> Path:
        return self.note.with_suffix(".content")

    @property
    def has_content(self) -> bool:
        return os.path.lexists(self.content)

    def keep(self, change: Change) -> None:
        """Keep the file's content, if this change would destroy it."""
        if change is Change.APPEND or self.has_content:
            return
        with contextlib.suppress(OSError):  # another file system, or one without links
            if change is Change.OVERWRITE:
                os.rename(self.path, self.content)
            elif change is Change.UNLINK:
                os.link(self.path, self.content, follow_symlinks=False)
        if not self.has_content:
            partial = self.note.with_suffix(".partial")
            try:
                shutil.copy2(self.path, partial, follow_symlinks=False)
                partial.rename(self.content)
            finally:
                partial.unlink(missing_ok=True)
            with contextlib.suppress(OSError):  # a file that is mounted by itself can only be overwritten
                if change is Change.OVERWRITE:
                    os.unlink(self.path)

    def put_back(self, *, in_place: bool = False) -> None:
        """Make the file as it was. in_place: keep its inode, as the script has it open."""
        if self.has_content:
            os.makedirs(os.path.dirname(self.path), exist_ok=True)
            if in_place or not self._move_back():
                if os.path.islink(self.path) or self.content.is_symlink():
                    Path(self.path).unlink(missing_ok=True)
                shutil.copy2(self.content, self.path, follow_symlinks=False)
        if not os.path.islink(self.path) and os.path.getsize(self.path) > self.size:
            os.truncate(self.path, self.size)
            os.utime(self.path, ns=(self.modified_ns, self.modified_ns))
        self.discard()

    def discard(self) -> None:
        """Give up the earlier file."""
        self.content.unlink(missing_ok=True)
        self.note.unlink(missing_ok=True)

    def _move_back(self) -> bool:
        try:
            os.replace(self.content, self.path)
        except OSError:  # another file system
            return False
        return True

    def give_up(self, error: OSError) -> str:
        """Make sure that no later start puts the file back over a newer one; return a warning about this error."""
        where = ""
        with contextlib.suppress(OSError):
            self.note.unlink(missing_ok=True)
            kept = self.content.rename(self.note.with_name(f"{self.modified_ns}-{os.path.basename(self.path)}"))
            where = f". Its earlier content is in {kept}"
        return f"cannot keep {self.path} as it was before the script's restart: {error.strerror or error}{where}"


def aside_files(folder: Path) -> Iterator[AsideFile]:
    """Yield the files that are set aside in a node's `SCRIPT_FOLDER`."""
    for note in sorted((folder / ASIDE_FOLDER).glob("?" * 32 + ".json")):
        with contextlib.suppress(OSError, ValueError):
            if not (text := note.read_bytes()):  # the script was killed before it changed the file
                note.unlink()
            match json.loads(text):
                case {"format": version, "path": str(path), "size": int(size), "modified_ns": int(time_ns)}:
                    if version == FORMAT:
                        yield AsideFile(note, path, size, time_ns)


def put_all_back(folder: Path) -> list[str]:
    """Put back what a script that has ended left aside. Return a warning for each file for which that fails."""
    problems = []
    for file in aside_files(folder):
        try:
            file.put_back()
        except OSError as error:
            problems.append(file.give_up(error))
    return problems
