"""Know the files that a script has open or mapped for writing, and report its writes to them while it catches up."""

from __future__ import annotations

import contextlib
import enum
import functools
import io
import os
import threading
import weakref
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import IO, Any

from adpsgd_node.system.patches import Patch

_WATCHED_METHODS = ("write", "truncate", "fileno", "close")
_ARCHIVES = (b"\x1f\x8b", b"PK\x03\x04", b"BZh", b"\xfd7zXZ", b"\x28\xb5\x2f\xfd", b"PAR1", b"ARROW1", b"RIFF")
"""First bytes of formats whose writers keep a state or an index: gzip, zip, bzip2, xz, zstd, Parquet, Arrow, WAV."""


class Use(enum.IntEnum):
    """How the script writes to an open file, which decides how the file can get its earlier entries back."""

    LOG = enum.auto()
    """It adds entries that stand by themselves, and can go on after any others."""
    TABLE = enum.auto()
    """It writes at positions of its choice, as to a memory map."""
    STREAM = enum.auto()
    """What it writes may depend on all that it has written, as in an archive."""


@dataclass(kw_only=True)
class OpenFile:
    """One file object of the script."""

    path: str
    descriptor: int
    use: Use
    is_text: bool
    appends: bool
    is_result: bool = False
    """Whether the script writes the file in one go, and it is to stay as the script writes it."""
    thread: int = field(default_factory=threading.get_ident)

    @classmethod
    def of(cls, path: str, file: IO[Any], mode: str, *, by_library: bool) -> OpenFile:
        """by_library: whether a library has opened the file, whose binary format is then unknown."""
        is_text = "b" not in mode
        if is_text or ".tfevents." in path:
            use = Use.LOG
        else:
            use = Use.STREAM if by_library else Use.TABLE if "+" in mode and "a" not in mode else Use.LOG
        return cls(path=path, descriptor=file.fileno(), use=use, is_text=is_text, appends="a" in mode)

    @property
    def has_its_name(self) -> bool:
        """False once the file was removed or replaced."""
        with contextlib.suppress(OSError):
            return os.path.samestat(os.fstat(self.descriptor), os.stat(self.path))
        return False

    def reopen(self) -> None:
        """Make the script go on at the end of the file that has taken this one's path."""
        with contextlib.suppress(OSError), open(self.path, "a+b") as file:
            os.dup2(file.fileno(), self.descriptor, inheritable=False)
            self.appends = True

    @property
    def is_at_end(self) -> bool:
        return self.appends or os.lseek(self.descriptor, 0, os.SEEK_CUR) >= os.fstat(self.descriptor).st_size


Around = Callable[[OpenFile, str], contextlib.AbstractContextManager[object]]
"""Encloses a call of a file's method, which it gets by name."""


class OpenFiles:
    """The files of one process."""

    def __init__(self) -> None:
        self.is_flushing = False
        self._files = weakref.WeakKeyDictionary[IO[Any], OpenFile]()
        self._pid = os.getpid()

    def add(self, file: IO[Any], opened: OpenFile, around: Around | None) -> None:
        """Note a file that the script has opened. around: encloses each call below the file's buffers."""
        self._files[file] = opened
        if around is not None and (raw := _raw_of(file)) is not None:
            # A buffer looks these methods up by name, so the script keeps the very object that `open` has returned.
            for name in _WATCHED_METHODS:
                Patch.FILES.put(raw, name, functools.partial(self._call, raw, name, opened, around))

    def report_to(self, around: Around) -> None:
        """Enclose the further calls of all files that are open."""
        for file, opened in self._listed():
            self.add(file, opened, around)

    def stop_reporting(self) -> None:
        for file, _ in self._listed():
            if (raw := _raw_of(file)) is not None:
                _unwatch(raw)

    def renamed(self, source: str, target: str) -> None:
        for _, opened in self._listed():
            if (opened.path + os.sep).startswith(source + os.sep):
                opened.path = target + opened.path.removeprefix(source)

    def flush(self) -> None:
        """Flush all files. The caller must hold no lock, as a thread that writes holds that of its file's buffer."""
        self.is_flushing = True
        try:
            for file, _ in self._listed():
                with contextlib.suppress(OSError, ValueError, RuntimeError):  # closed meanwhile, or in use
                    file.flush()
        finally:
            self.is_flushing = False

    def named(self) -> list[OpenFile]:
        """Return the open files that are still at their paths."""
        return [opened for _, opened in self._listed() if opened.has_its_name]

    def uses(self) -> dict[str, Use]:
        """Return how the script uses each path that it has open or mapped; the most delicate use, if it has several."""
        uses = {opened.path: opened.use for opened in sorted(self.named(), key=lambda opened: opened.use)}
        return uses | dict.fromkeys(mapped_files(), Use.TABLE)

    def go_to_end(self, path: str) -> None:
        """Make the script go on at the end of a log whose length has changed."""
        for opened in self.named():
            if opened.path == path:
                with contextlib.suppress(OSError):
                    os.lseek(opened.descriptor, 0, os.SEEK_END)

    def _listed(self) -> list[tuple[IO[Any], OpenFile]]:
        found = []
        for reference in self._files.keyrefs():  # a copy, as other threads open files meanwhile
            with contextlib.suppress(ValueError):  # the script has detached the file's buffer
                if (file := reference()) is not None and not file.closed:
                    found.append((file, self._files[file]))
        return found

    def _call(self, raw: io.FileIO, name: str, opened: OpenFile, around: Around, /, *args: Any) -> Any:
        method = getattr(type(raw), name)
        if name == "close":
            _unwatch(raw)
        if os.getpid() != self._pid or raw.closed or not opened.has_its_name:
            return method(raw, *args)
        if name == "write" and not opened.is_text and isinstance(args[0], bytes | memoryview):
            opened.use = Use.STREAM if bytes(args[0][:8]).startswith(_ARCHIVES) else opened.use
        with around(opened, name):
            return method(raw, *args)


def mapped_files() -> set[str]:
    """Return the paths of the files that this process has mapped so that its writes reach them."""
    with contextlib.suppress(OSError), open("/proc/self/maps", "rb") as maps:
        return {os.fsdecode(line.rstrip(b"\n").split(maxsplit=5)[-1]) for line in maps if b"w-s " in line}
    return set()


def _raw_of(file: IO[Any]) -> io.FileIO | None:
    buffer = getattr(file, "buffer", file)
    return raw if isinstance(raw := getattr(buffer, "raw", buffer), io.FileIO) else None


def _unwatch(raw: io.FileIO) -> None:
    for name in _WATCHED_METHODS:
        vars(raw).pop(name, None)
