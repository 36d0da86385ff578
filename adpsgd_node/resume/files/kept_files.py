"""Keep the files of a script's earlier starts while the script repeats what it had done before.

A restarted script clears its folder again, and goes through the trained epochs with the run's present model. All its
calls succeed, but each file that it had written while it trained is first set aside (`aside_file`). `file_watch`
reports the calls, and `resume` decides when the files are put back.

No failure here may end the training, so each becomes one of `problems`.
"""

from __future__ import annotations

import contextlib
import filecmp
import io
import itertools
import os
import shutil
import threading
import weakref
import zipfile
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import IO, Any

from adpsgd_node.resume.files.aside_file import AsideFile, Change, aside_files
from adpsgd_node.resume.files.written_files import MAX_FILES, WrittenFiles

BESIDE = "before-restart"
"""Is added to the name of an earlier file that is kept beside a new one."""
_SUFFIXES = (".pt", ".pth", ".ckpt", ".safetensors", ".pth.tar")
_ZIP, _LEGACY = b"PK\x03\x04", b"\x8a\nl\xfc\x9cF\xf9 j\xa8P\x19"
"""The first bytes of a file of `torch.save`, and the magic number near the start of its format before torch 1.6."""
_HEAD_BYTES = 256


class KeptFiles:
    """The files of one process of a script. All paths are absolute, and have no links among their folders."""

    def __init__(self, folder: Path) -> None:
        """Protect the files that the record in a node's `SCRIPT_FOLDER` names."""
        self.folder, self.record = folder, WrittenFiles(folder)
        self.problems: list[str] = []
        self.has_joined = False
        self.protected = set(self.record.in_training)
        self._protects_models = not self.record.is_complete
        """Whether each saved model is protected, as the record may lack it."""
        self._earlier = frozenset(self.protected)
        self._guards_appends = False
        self.created: set[str] = set()
        """The new files that the script has written since it joined, while others were protected."""
        self.changed: dict[str, None] = {}
        """The files that the script has changed since it joined, or since the reader has cleared this."""
        self.removed: set[str] = set()
        """The files that may be gone without the script's knowledge. If it removes one of them, that succeeds."""
        self.before_access: Callable[[], None] = lambda: None
        """Is called before the script opens or changes a file, while files are protected."""
        self.on_change: Callable[[Change], None] = lambda _: None
        self._aside: dict[str, AsideFile] = {}
        self._open = weakref.WeakKeyDictionary[IO[Any], str]()
        self._lock = threading.RLock()  # scripts also save in threads

    @property
    def protects(self) -> bool:
        return bool(self.protected) or self._protects_models or self._guards_appends

    # What the script does

    def before_change(self, path: str, change: Change, *, writes: bool = True) -> None:
        """Record a file, and set it aside if it is protected. writes: False if the script only removes the name."""
        with self._lock:
            if self.protects:
                self.before_access()
                is_useless = path in self.protected and path not in self._aside and is_cut_off(path)
                if os.path.lexists(path) and not is_useless:
                    self._set_aside(path, change)
                elif writes and self.has_joined and path not in self._aside:
                    self.created.add(path)
            if writes:
                self._add(path)
            if self.has_joined and len(self.changed) < MAX_FILES:
                self.changed[path] = None
                self.on_change(change)

    def opened(self, path: str, file: IO[Any]) -> None:
        """Note a file that the script has opened for writing, as it may keep a log open for the whole training."""
        with self._lock:
            self._open[file] = path

    def is_protected_folder(self, path: str) -> bool:
        """Return whether a script that has joined had filled this folder before its restart."""
        prefix = path + os.sep
        return self.has_joined and os.path.isdir(path) and any(one.startswith(prefix) for one in self.protected)

    # What the node decides

    def joined(self, *, leads: bool) -> None:
        """Note that the script has joined. leads: whether this is rank 0, which puts back what others have left."""
        with self._lock:
            if not self.record.path.exists():  # the run was reset meanwhile, or the script has cleared this folder
                self.record = WrittenFiles(self.folder)
                self._aside.clear()
                self.release()
            self._aside |= {file.path: file for file in aside_files(self.folder)} if leads else {}
            self.has_joined = True
            for path in self.flush():
                self._add(path)

    def flush(self) -> dict[str, list[IO[Any]]]:
        """Flush the files that the script has open for writing, and return them by their paths."""
        found: dict[str, list[IO[Any]]] = {}
        with self._lock:
            for file, path in list(self._open.items()):
                with contextlib.suppress(OSError, ValueError, RuntimeError):  # closed, removed, or in use
                    file.flush()
                    if os.path.samestat(os.fstat(file.fileno()), os.stat(path)):
                        found.setdefault(path, []).append(file)
        return found

    def take_changed(self) -> list[str]:
        """Return `changed`, and clear it."""
        with self._lock:
            changed, self.changed = self.changed, {}
        return list(changed)

    def guard_appends(self) -> None:
        """Make `put_back` also remove what the script appends from here on to a file of an earlier start."""
        with self._lock:
            if self._earlier and not self._guards_appends:
                self._guards_appends = True
                for path, files in self.flush().items():
                    if _are_text(files):
                        self._set_aside(path, Change.APPEND)

    def put_back(self) -> None:
        """Make all protected files as they were, and stop guarding against appends."""
        with self._lock:
            self._guards_appends = False
            self._put_back(list(self._aside))

    def put_models_back(self) -> None:
        """Put back the saved models that the script has overwritten, so that not all of them take their room twice."""
        with self._lock:
            is_open = self.flush()
            self._put_back([path for path in self._aside if path not in is_open and is_model(path)])

    def release(self, *, except_for: Iterable[str] = ()) -> None:
        """Put all files back, and let the script change them from here on."""
        with self._lock:
            self.put_back()
            self.protected, self._protects_models = set(except_for), False
            self.created.clear()

    def accept(self) -> None:
        """Leave all files as the script has made them since the last `put_back`, and protect none."""
        with self._lock:
            while self._aside:
                with contextlib.suppress(OSError):
                    self._aside.popitem()[1].discard()
            self.release()

    def keep_both(self) -> None:
        """Leave the results of a script that has ended without joining, with the earlier files beside them."""
        self.flush()
        for path, file in list(self._aside.items()):
            with contextlib.suppress(OSError):  # the script has removed the file, which is then put back
                if not filecmp.cmp(path, file.content, shallow=False):
                    shutil.move(file.content, name_beside(path))
                self._aside.pop(path).discard()
        self.release()

    def remove(self, paths: Iterable[str]) -> None:
        """Remove files that only the repetition has made."""
        for path in paths:
            with contextlib.suppress(OSError):
                os.unlink(path)
                self.removed.add(path)

    def _add(self, path: str) -> None:
        try:
            self.record.add(path, in_training=self.has_joined)
        except OSError as error:
            self.problems.append(
                f"cannot write {self.record.path}: {error.strerror}. A restart may overwrite the script's files. If "
                "the script clears that folder, give the node another --output"
            )

    def _is_protected(self, path: str, change: Change) -> bool:
        if path in self.created:
            return False
        if change is Change.APPEND:
            return self._guards_appends and path in self._earlier
        is_unlisted_model = self._protects_models and self.has_joined and is_model(path) and not is_cut_off(path)
        return path in self.protected or is_unlisted_model

    def _set_aside(self, path: str, change: Change) -> None:
        file = self._aside.get(path)
        try:
            if file is None and self._is_protected(path, change):
                file = AsideFile.create(self.folder, path)
            if file is not None:
                self._aside[path] = file
                is_in_use = change is Change.OVERWRITE and path in self.flush()
                file.keep(Change.MODIFY if is_in_use else change)
        except OSError as error:
            if self._aside.pop(path, None) and file is not None:
                file.give_up(error)
            self.problems.append(f"cannot set {path} aside, so the restarted script changes it: {error.strerror}")

    def _put_back(self, paths: list[str]) -> None:
        is_open = self.flush() if paths else {}
        for path in paths:
            file, handles = self._aside.pop(path), is_open.get(path, [])
            try:
                if _are_text(handles):
                    file.put_back(in_place=bool(handles))
                    for handle in handles:
                        handle.seek(0, os.SEEK_END)
                    continue
                # The writer of an archive or a compressed stream cannot go on at the end of another one.
                if file.has_content:
                    beside = shutil.move(file.content, name_beside(path))
                    self.problems.append(f"the restarted script is writing {path} again. The earlier file is {beside}")
                file.discard()
            except OSError as error:
                self.problems.append(file.give_up(error))


def _are_text(files: list[IO[Any]]) -> bool:
    return all(isinstance(file, io.TextIOBase) for file in files)


def name_beside(path: str) -> str:
    """Return a free name for an earlier version of a file, such as `best.before-restart.pt`."""
    stem, suffix = os.path.splitext(path)
    names = (f"{stem}.{BESIDE}{f'-{number}' * (number > 1)}{suffix}" for number in itertools.count(1))
    return next(name for name in names if not os.path.lexists(name))


def is_model(path: str, *, or_archive: bool = False) -> bool:
    """Return whether a file is of `torch.save` or of safetensors. or_archive: accept any pickle or zip file, too."""
    head = _head(path)
    if head and (path.endswith(_SUFFIXES) or (or_archive and head.startswith((b"\x80", _ZIP)))):
        return True
    return (head.startswith(_ZIP) and b"/data.pkl" in head) or _LEGACY in head[:32] or head[4:10] == b'\0\0\0\0{"'


def is_cut_off(path: str) -> bool:
    """Return whether a file is the beginning of a saved model, as after a kill during `torch.save`."""
    if not (head := _head(path)):
        return path.endswith(_SUFFIXES) and not os.path.islink(path)
    return head.startswith(_ZIP) and not zipfile.is_zipfile(path)


def _head(path: str) -> bytes:
    with contextlib.suppress(OSError):
        if os.path.isfile(path):  # opening a named pipe would block
            with open(path, "rb") as file:
                return file.read(_HEAD_BYTES)
    return b""
