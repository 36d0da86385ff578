"""Undo the changes that a replay makes to files, also from another process after a crash.

Each change has three parts: the path is set aside, the script's call runs, and the result is *sealed*. So a file that
matches its seal is known to be the replay's, and only such a file is dropped. For any other, both versions are kept:

| the present file                                            | stays in place   | goes to `KEPT_FOLDER`    |
|-------------------------------------------------------------|------------------|--------------------------|
| was written by another node, or after the script had ended  | the present file | the earlier one          |
| is a new file or a log to which another program has written | the present file | nothing, as none is lost |
| is of unknown origin, as after a kill during a write        | the earlier file | the present one          |

The notes on the disk are the truth, so the ranks of a node share one journal. No failure here may end the training, so
each becomes one of `problems`.
"""

from __future__ import annotations

import collections
import contextlib
import fcntl
import itertools
import os
import threading
import zlib
from collections.abc import Collection, Iterable, Iterator
from pathlib import Path

from adpsgd_node.resume.files.aside_file import (
    FOLDER_STAMP,
    AsideFile,
    Change,
    PathKind,
    aside_files,
    copy_durably,
    note_of,
    stamp_of,
)
from adpsgd_node.resume.files.model_files import is_model, series_of
from adpsgd_node.resume.files.open_files import OpenFiles, Use, mapped_files
from adpsgd_node.resume.files.withdrawn_files import WithdrawnFiles
from adpsgd_node.resume.snapshot import read_snapshot
from adpsgd_node.system.file_sync import sync_folder

KEPT_FOLDER = "kept-files"
"""The folder beside a node's checkpoints for versions in doubt. Among its own files, a script would rotate them."""
BESIDE = "before-restart"
"""Is added to the name of an earlier file that is kept beside a new one."""
MAX_VERSIONS = 4
"""Most versions of unknown origin that are saved from the script's own calls, for each path. Native code of the script
may write one in each epoch."""
LOCK_WAIT_S = 60.0
"""Longest wait for the change of another thread, which may in turn be waiting for this one."""

_LOCK_FILE = "aside.lock"


class Journal:
    """The changes of one process that are to be undone."""

    def __init__(self, folder: Path, open_files: OpenFiles | None) -> None:
        """folder: the node's `SCRIPT_FOLDER`. open_files: those of the script; None if the script has ended."""
        self.folder, self._open_files = folder, open_files
        self.problems: list[str] = []
        self.paths: dict[str, PathKind] = {}
        """What each path was, in the order of their first changes."""
        self.at_start: dict[str, list[int]] = {}
        """Size and time that each path had before its first change; an empty list if it did not exist."""
        self.shared: set[str] = set()
        """The files that the scripts of the run's other nodes write, too."""
        self.withdrawn = WithdrawnFiles(folder)
        self._lent: dict[str, int] = {}
        """The inodes of the files that the script writes by a descriptor or a map, where no single write is seen."""
        self._changing: set[str] = set()
        self._given_up: set[str] = set()
        self._versions = collections.Counter[str]()
        self._lock = threading.RLock()  # scripts also save in threads

    def adopt(self) -> None:
        """Adopt the notes that other processes have written."""
        for file in aside_files(self.folder):
            self._list(file)

    # Changing

    @contextlib.contextmanager
    def changing(self, path: str, change: Change, *, is_draft: bool = False, is_known: bool = True) -> Iterator[None]:
        """Enclose a call of the script that changes a path.

        is_draft: whether the file is one that the replay has just created, as by `mkstemp`.
        is_known: False if the call puts content of unknown origin there.
        """
        with self._locked(path):
            file = None
            if path not in self._changing and path not in self._given_up:  # `torch.save` may call `open`
                try:
                    file = self._prepare(path, change, is_draft=is_draft)
                except OSError as error:
                    self._give_up_before(path, change, error)
            if file is None:
                yield
                return
            self._changing.add(path)
            try:
                yield
            finally:
                self._changing.discard(path)
                with contextlib.suppress(OSError):  # without a seal, both versions are kept
                    file.drop_unused_link()
                    if is_known and not self._is_lent(path):
                        file.seal()

    def lend(self, path: str) -> None:
        """Count all changes of this file as the replay's until `take_back`. Call it within `changing`."""
        if path in self._changing:
            with contextlib.suppress(OSError):
                self._lent[path] = os.lstat(path).st_ino

    def take_back(self, path: str) -> None:
        """Seal a file that the script has closed, unless it has mapped the file."""
        if path in self._lent and path not in mapped_files():
            with self.changing(path, Change.APPEND):
                self._lent.pop(path, None)

    def _prepare(self, path: str, change: Change, *, is_draft: bool) -> AsideFile | None:
        """Keep all that a change would destroy. Return None if its result must not be sealed."""
        file = self.find(path)
        if file is not None and file.kind is PathKind.FILE and not file.has_content and not os.path.lexists(path):
            file = None  # another program has removed the log
        if file is not None and not self._is_of_replay(file):
            if change is Change.APPEND:
                self._list(file)
                return None
            if file.kind is PathKind.FILE and not file.has_content:
                self._leave_in_place(file)
                file = None  # the present version becomes the one to put back
            elif self._versions[path] < MAX_VERSIONS:
                self._versions[path] += 1
                self._keep_present(file)
        if file is None:
            if os.path.isdir(parent := os.path.dirname(path)) and parent not in self.paths:
                self._list(self.find(parent) or AsideFile.create(self.folder, parent))  # for its time
            file = AsideFile.create(self.folder, path, as_absent=is_draft)
        self._list(file)
        if file.kind is PathKind.FILE and change is not Change.APPEND and not file.has_content:
            file.keep(Change.MODIFY if path in self._uses() else change)
        elif change is not Change.UNLINK and os.path.isfile(path) and (found := os.lstat(path)).st_nlink > 1:
            # The replay has made this name a hard link, perhaps to an earlier file, which a write would change, too.
            if change is Change.OVERWRITE:
                os.unlink(path)
            elif found.st_ino != file.inode and path not in self._uses():
                file.replace_by_copy()
        file.unseal()
        return file

    def _give_up_before(self, path: str, change: Change, error: OSError) -> None:
        """Let the script change a path that cannot be set aside. Renaming it works even on a full disk."""
        self._given_up.add(path)
        where = ""
        with contextlib.suppress(OSError):
            if (file := self.find(path)) is None or not file.has_content:
                self.forget([path])
                if change is Change.OVERWRITE and path not in self._uses():
                    os.rename(path, beside := name_beside(path))
                    where = f". The earlier file is {beside}"
        self.problems.append(f"cannot set {path} aside, so the restarted script changes it: {error.strerror}{where}")

    # Undoing

    def undo(self, paths: Iterable[str]) -> None:
        """Make these paths as they were. The caller has flushed the script's open files."""
        chosen = {path: self.paths.get(path) for path in paths}
        uses = self._uses() if chosen else {}
        # What the replay has created goes first, as it may be in the way, and the content of a folder before the
        # folder. The times of folders come last, as each of the other steps changes them.
        inner_first = sorted(chosen, key=lambda path: -path.count(os.sep))
        for kinds, step in (
            ((PathKind.ABSENT, PathKind.FOLDER), self._remove),
            ((PathKind.FILE,), self._restore_file),
            ((PathKind.FOLDER,), self._restore_folder),
        ):
            for path in (path for path in inner_first if chosen[path] in kinds):
                with self._locked(path):
                    if (file := self.find(path)) is None or file.kind not in kinds:  # another rank was first
                        self.paths.pop(path, None)
                    else:
                        try:
                            step(file, uses.get(path))
                        except OSError as error:
                            self._give_up(file, error)
                        if file.kind is kinds[0] and path in self.paths:
                            self.forget([path])
                    if self._open_files is not None and uses.get(path) is Use.LOG:
                        self._open_files.go_to_end(path)

    def forget(self, paths: Iterable[str]) -> None:
        """Leave these paths as the script has made them."""
        for path in list(paths):
            self.paths.pop(path, None)
            self._lent.pop(path, None)
            with contextlib.suppress(OSError):
                if (file := self.find(path)) is not None:
                    file.discard()

    def _remove(self, file: AsideFile, use: Use | None) -> None:
        """Remove what the replay has created at a path that was no file."""
        path, present = file.path, stamp_of(file.path)
        if present == FOLDER_STAMP:
            if file.kind is PathKind.ABSENT:
                self.withdrawn.remove_folder(path)
        elif not present or use not in (None, Use.LOG):
            return
        elif self._is_of_replay(file):
            if use is Use.LOG:
                file.restore(in_place=True)
            elif self._open_files is None:
                os.unlink(path)
            else:
                self.withdrawn.remove(path)
        elif use is not None or file.has_other_writer():
            self._leave_in_place(file)
        else:
            self._keep_present(file)
            os.unlink(path)

    def _restore_file(self, file: AsideFile, use: Use | None) -> None:
        file.drop_unused_link()
        path, present = file.path, stamp_of(file.path)
        if not file.has_content and present in ([], FOLDER_STAMP):  # another program has removed the log
            return
        if use is Use.STREAM or (use is Use.TABLE and present[:1] != [file.size]):
            if file.has_content:  # the writer of an archive cannot go on at the end of another one
                beside = keep_beside(file.content, path)
                self.problems.append(f"the restarted script is writing {path} again. The earlier file is {beside}")
            return
        if not self._is_of_replay(file):
            if file.has_content:
                # While the script runs, the likeliest other writer of a file that it does not share is its own native
                # code, with the replay's model.
                stays = (self._open_files is None or path in self.shared) and file.has_other_writer()
            else:
                stays = present[0] < file.size or file.has_other_writer() or not file.has_earlier_content()
            if stays:
                self._leave_in_place(file)
                return
            if file.has_content or present[0] > file.size:
                self._keep_present(file)
        file.restore(in_place=use is not None)

    def _restore_folder(self, file: AsideFile, _: Use | None) -> None:
        """Give a folder its time back, by which the script may choose the checkpoint to remove."""
        if file.sealed_stamp() != FOLDER_STAMP and not os.path.lexists(file.path):
            os.makedirs(file.path)
        if file.has_earlier_content():
            file.restore_time(file.path)

    # Keeping both versions

    def keep_replayed(self, series: Collection[str]) -> None:
        """Keep the last model that the replay has saved in each of these series of names; see `series_of`."""
        saved: dict[str, str] = {}
        for path in sorted(filter(os.path.isfile, self.paths), key=lambda path: stamp_of(path)[1:2]):
            file = self.find(path) if series_of(path) in series else None
            if file is not None and stamp_of(path) == file.sealed_stamp() and is_model(path):
                saved[series_of(path)] = path
        for path in saved.values():
            with contextlib.suppress(OSError):  # putting the earlier files back comes first
                self._keep_copy(path, path)

    def _keep_present(self, file: AsideFile) -> None:
        self.problems.append(
            f"{file.path} is put back as it was before the script's restart. The node cannot tell who has written it "
            f"since, and keeps that version as {self._keep_copy(file.path, file.path)}"
        )

    def _leave_in_place(self, file: AsideFile) -> None:
        rest = "It may also have entries of epochs that the script has replayed"
        if file.has_content:
            rest = f"The version from before that restart is {self._keep_copy(file.content, file.path)}"
        self.problems.append(
            f"{file.path} stays as it is, as another program or native code has written it since the script was "
            f"restarted. {rest}"
        )

    def _keep_copy(self, source: str | Path, path: str) -> Path:
        copy_durably(source, copy := self._place_to_keep(path))
        sync_folder(copy.parent)
        return copy

    def _place_to_keep(self, path: str) -> Path:
        """Return a free name in `KEPT_FOLDER` for a version of a path."""
        return new_kept_folder(self.folder) / os.path.basename(path)

    def _give_up(self, file: AsideFile, error: OSError) -> None:
        """Leave a path that cannot be put back, and keep its earlier content without copying it."""
        self.paths.pop(file.path, None)
        earlier = file.content if file.has_content else None
        with contextlib.suppress(OSError):  # the note then stays for the next start
            if earlier is not None:
                earlier = earlier.rename(self._place_to_keep(file.path))
            file.discard()
        where = f". Its earlier content is in {earlier}" if earlier else ""
        self.problems.append(
            f"cannot keep {file.path} as it was before the script's restart: {error.strerror or error}{where}"
        )

    # What is known of a path

    def find(self, path: str) -> AsideFile | None:
        return AsideFile.read(note_of(self.folder, path))

    def _list(self, file: AsideFile) -> None:
        self.paths[file.path] = file.kind
        self.at_start.setdefault(file.path, [file.size, file.modified_ns] if file.kind is PathKind.FILE else [])

    def _is_of_replay(self, file: AsideFile) -> bool:
        """Return whether the path has no content but its earlier one and what the replay has written."""
        return stamp_of(file.path) in ([], FOLDER_STAMP, file.sealed_stamp()) or self._is_lent(file.path)

    def _is_lent(self, path: str) -> bool:
        if path in self._lent and stamp_of(path)[2:] != [self._lent[path]]:
            del self._lent[path]
        return path in self._lent

    def _uses(self) -> dict[str, Use]:
        return {} if self._open_files is None else self._open_files.uses()

    @contextlib.contextmanager
    def _locked(self, path: str) -> Iterator[None]:
        """Keep other threads from changing any path, and other ranks from changing this one."""
        with contextlib.ExitStack() as stack:
            if self._lock.acquire(timeout=LOCK_WAIT_S):
                stack.callback(self._lock.release)
            if not self._changing:  # renaming a folder changes more paths than a process has descriptors
                with contextlib.suppress(OSError):  # some file systems have no locks
                    descriptor = os.open(self.folder / _LOCK_FILE, os.O_RDWR | os.O_CREAT, 0o600)
                    stack.callback(os.close, descriptor)
                    fcntl.lockf(descriptor, fcntl.LOCK_EX, 1, zlib.crc32(os.fsencode(path)))
            yield


def put_all_back(folder: Path) -> list[str]:
    """Undo the replay of a script that has ended, and return the warnings. folder: the node's `SCRIPT_FOLDER`."""
    journal = Journal(folder, None)
    journal.adopt()
    journal.keep_replayed(_best_series(folder))
    journal.undo(journal.paths)
    journal.withdrawn.clear()
    return journal.problems


def _best_series(folder: Path) -> set[str]:
    """Return the series of the script's best models. A replay's may be better, but its score is lost."""
    with contextlib.suppress(OSError, ValueError):  # the script reports a damaged snapshot
        if (snapshot := read_snapshot(folder)) is not None:
            return {series_of(path) for paths in snapshot.best_files.values() for path in paths}
    return set()


def new_kept_folder(folder: Path) -> Path:
    """Create a numbered folder in `KEPT_FOLDER`. folder: the node's `SCRIPT_FOLDER`. Raises `OSError`."""
    (kept := folder.with_name(KEPT_FOLDER)).mkdir(exist_ok=True)
    while True:  # other ranks take numbers, too
        numbers = [int(name) for name in os.listdir(kept) if name.isdecimal()]
        with contextlib.suppress(FileExistsError):
            (new := kept / str(1 + max(numbers, default=0))).mkdir()
            break
    sync_folder(kept)
    sync_folder(kept.parent)
    return new


def keep_beside(source: str | Path, path: str) -> str:
    """Copy an earlier version of a path to a free name beside it, and return that name. Raises `OSError`."""
    copy_durably(source, beside := name_beside(path))
    sync_folder(Path(beside).parent)
    return beside


def name_beside(path: str) -> str:
    """Return a free name for an earlier version of a file, such as `best.before-restart.pt`."""
    stem, suffix = os.path.splitext(path)
    names = (f"{stem}.{BESIDE}{f'-{number}' * (number > 1)}{suffix}" for number in itertools.count(1))
    return next(name for name in names if not os.path.lexists(name))
