"""Keep scripts under `--auto` from spoiling each other's files when several nodes use one folder.

A text file or a log belongs to the script that opens it first for writing (`file_claims`). Each other script writes
and reads a *copy* in its node's folder. All scripts make all iterations, so a copy of a log has a line for each line of
the log. When the writer has gone, the next script appends the lines that the log lacks, and goes on in the log itself.

All scripts save models under their true names, as native code reads these, and the nodes have agreed on the model. A
save takes its name only once it is whole, so two scripts cannot damage it, and none reads half of it.
"""

from __future__ import annotations

import contextlib
import functools
import glob
import hashlib
import io
import itertools
import os
import shutil
import tempfile
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import IO, Any

from adpsgd_node.resume.files.file_claims import NOTHING, THE_FOLDER, FileClaims
from adpsgd_node.resume.files.written_files import written_files
from adpsgd_node.resume.training_folders import script_folders
from adpsgd_node.system.patches import Patch

COPIES_FOLDER = "own-copies"
"""The folder beside a node's checkpoints with its script's copies. Each start of the script empties it."""
LOG_AFTER_S = 0.5
"""A file counts as a log once it has been open for this long. Before that, the script may be rewriting all of it."""


class SharedFiles:
    """The copies of one process. All paths are real ones, and all methods may raise `OSError`."""

    def __init__(self, claims: FileClaims, script_folder: Path, rank: int, on_take_over: Callable[[str], None]) -> None:
        """script_folder: the node's `SCRIPT_FOLDER`. on_take_over: gets each log in which this script goes on."""
        self.base_names: set[str] = set()
        """The last parts of the paths that have had a copy. Most calls of a script need no more than a look here."""
        self.has_company = False
        """Whether the script of another node has been seen in this working folder."""
        self.has_past = False
        """Whether the script goes on from an earlier start, and so does not write a log from its first entry on."""
        self.has_skipped = False
        """Whether the script has gone through steps that the run had trained already."""
        self._claims, self._script_folder, self._on_take_over = claims, script_folder, on_take_over
        self._folder = script_folder.resolve().with_name(COPIES_FOLDER) / str(rank)
        self._copies: dict[str, str] = {}
        """The copy of each path. A missing one stands for a file that this script has removed, or has yet to write."""
        self._open_logs = weakref.WeakSet[io.FileIO]()
        self._complete: set[str] = set()
        """The logs that a peer's script has completed before this script got to them."""
        self._uncounted: set[str] = set()
        """The logs whose copies began with entries that this script may write again."""
        self._taken_over: set[str] = set()
        self._is_training = False
        self._began_ns = time.time_ns()
        self._lock = threading.RLock()  # scripts also log in threads
        claims.hold(THE_FOLDER)

    def clear(self) -> None:
        """Remove the copies of the script's earlier start."""
        shutil.rmtree(self._folder, ignore_errors=True)

    def look_for_company(self) -> bool:
        self.has_company = self.has_company or self._claims.is_of_peer(THE_FOLDER)
        return self.has_company

    # What the script does

    def to_read(self, path: str) -> str:
        """Return the copy that the script is to read in place of a file; empty if it reads the file itself.

        A log does not show a peer's entries, as a script may write a header only to a new log.
        """
        if path not in self._copies and not self.has_past and (name := self._claims.name_of(path)):
            with self._lock:
                if not self._claims.holds(name) and self._claims.size_before_peer(name) is not None:
                    self._begin_copy(path, name)
        return self._copies.get(path, "")

    def to_write(self, path: str, mode: str) -> str:
        """Return the copy that the script is to open in a mode with `w` or `a`; empty if it opens the file itself."""
        appends, name = "a" in mode, self._claims.name_of(path)
        with self._lock:
            may_be_log = appends or "b" not in mode
            if not (name and may_be_log and _is_file_or_missing(path)):
                self.forget(path)
                return ""
            if appends and path not in self._copies and self._is_completed_by_peer(path, name):
                self._complete.add(path)
                self._begin_copy(path, name)
            if appends and path in self._copies:
                self._take_over(path, has_lines="b" not in mode)
            elif self._claims.claim(name):
                self.forget(path)
                began_midway = self.has_past or self.has_skipped or name in self._taken_over
                if appends and not began_midway:
                    self._claims.begins_to_append(name, path)
            elif appends:
                self._begin_copy(path, name)
            else:
                self._new_copy(path)
            return self._copies.get(path, "")

    def opened_copy(self, path: str, file: IO[Any]) -> None:
        """Watch the writes to an open text copy, to switch it to the shared log when that log's writer ends."""
        if isinstance(file, io.TextIOWrapper) and isinstance(raw := getattr(file.buffer, "raw", None), io.FileIO):
            file.reconfigure(line_buffering=True)
            self._open_logs.add(raw)
            log_from = time.monotonic() + LOG_AFTER_S
            Patch.SHARED_FILES.put(raw, "write", functools.partial(self._write, raw, path, log_from))

    def before_lock(self, descriptor: int) -> None:
        """Give the script the true file in place of its copy, if that file is empty, and so serves only as a lock."""
        opened = os.path.realpath(f"/proc/self/fd/{descriptor}")
        with self._lock:
            for path in [path for path, copy in self._copies.items() if copy == opened]:
                if not (os.path.exists(path) and os.path.getsize(path)):
                    with open(path, "a+b") as file:
                        os.dup2(file.fileno(), descriptor, inheritable=False)
                    self.forget(path)

    def remove(self, path: str) -> bool:
        """Remove the script's copy of a file that a peer writes; return False for any other file."""
        with self._lock:
            if (copy := self._to_change(path)) and os.path.exists(copy):
                os.remove(copy)
                return True
            return bool(copy) and os.path.lexists(path)  # the folder lists the file until its writer has removed it

    def rename(self, source: str, target: str) -> bool:
        """Rename the script's copy of a file that a peer writes; return False for any other file, or a folder."""
        with self._lock:
            if (copy := self._to_change(source)) and os.path.isfile(copy):
                os.replace(copy, self._new_copy(target))
                return True
            for path in [target, *(path for path in self._copies if path.startswith(source + os.sep))]:
                self.forget(path)
            return False

    def forget(self, path: str) -> None:
        """Delete the copy of a file, so that the script uses the shared file again."""
        if (copy := self._copies.pop(path, None)) is not None:
            with contextlib.suppress(FileNotFoundError):
                os.remove(copy)

    @contextlib.contextmanager
    def saving(self, path: str) -> Iterator[str]:
        """Enclose a save. Yield the path to which the script is to save; empty if that is the true one."""
        self.forget(path)
        if not (self.has_company and self._claims.name_of(path) and _is_file_or_missing(path)):
            yield ""
            return
        self._folder.mkdir(parents=True, exist_ok=True)
        if self._folder.stat().st_dev != os.stat(os.path.dirname(path)).st_dev:
            yield ""
            return
        with tempfile.TemporaryDirectory(dir=self._folder) as folder:  # torch stores the file's name in the file
            yield (draft := os.path.join(folder, os.path.basename(path)))
            os.replace(draft, path)

    # What the node decides

    def training_began(self) -> None:
        """Note that the script has caught up. Copies whose lines may not match those of their logs begin again."""
        with self._lock:
            self._is_training = True
            self._complete.clear()
            for path, copy in self._copies.items():
                if self.has_past or (self.has_skipped and path in self._uncounted):
                    with contextlib.suppress(FileNotFoundError):
                        shutil.copyfile(path, copy)
            for raw in [raw for raw in self._open_logs if not raw.closed]:
                raw.seek(0, os.SEEK_END)

    def training_ended(self) -> None:
        self._is_training = False

    # Copies

    def _new_copy(self, path: str) -> str:
        folder, base_name = os.path.split(path)
        copy = self._folder / hashlib.blake2b(os.fsencode(folder), digest_size=4).hexdigest() / base_name
        copy.parent.mkdir(parents=True, exist_ok=True)
        self.base_names.add(base_name)
        self._copies[path] = str(copy)
        return str(copy)

    def _begin_copy(self, path: str, name: str) -> None:
        """Copy a peer's file. Its entries are left out if this script will write them, too."""
        if (size := None if self.has_past else self._claims.size_before_peer(name)) is None:
            self._uncounted.add(path)
        copy = Path(self._new_copy(path))
        copy.unlink(missing_ok=True)
        if size != NOTHING:
            with contextlib.suppress(FileNotFoundError), open(path, "rb") as file:
                copy.write_bytes(file.read(size))

    def _to_change(self, path: str) -> str:
        if path not in self._copies and (name := self._claims.name_of(path)) and self._claims.is_of_peer(name):
            self._begin_copy(path, name)
        return self._copies.get(path, "")

    def _is_completed_by_peer(self, path: str, name: str) -> bool:
        """Return whether a peer's script has added its result to a log after the training, and has ended."""
        if self._is_training or not self.has_company:
            return False
        if self._claims.holds(name) or self._claims.is_of_peer(name):  # its writer still runs
            return False
        if not os.path.exists(path) or os.stat(path).st_mtime_ns < self._began_ns:
            return False
        own = self._script_folder
        beside = own.parent.parent.parent.glob(f"*/{glob.escape(own.parent.name)}/{own.name}")
        return any(path in written_files(one) for other in beside if other != own for one in script_folders(other))

    # Taking over

    def _write(self, raw: io.FileIO, path: str, log_from: float, data: Any) -> int:
        written = io.FileIO.write(raw, data)
        if time.monotonic() >= log_from and bytes(data[-1:]) == b"\n":
            with self._lock, contextlib.suppress(OSError):  # the script goes on in its copy
                is_the_copy = os.path.samestat(os.fstat(raw.fileno()), os.stat(self._copies.get(path, "")))
                if is_the_copy and self._take_over(path, has_lines=True):
                    with open(path, "a+b") as log:
                        os.dup2(log.fileno(), raw.fileno(), inheritable=False)
                    del raw.write
        return written

    def _take_over(self, path: str, *, has_lines: bool) -> bool:
        """Complete a log whose writer has gone, and return True; False while this script is behind that log's end."""
        if path in self._complete or not (name := self._claims.name_of(path)) or not self._claims.claim(name):
            return False
        if has_lines:
            with open(path, "a+b") as log, open(self._copies[path], "a+b") as copy:
                log.seek(0)
                copy.seek(0)
                lengths = [len(line) for line in log if line.endswith(b"\n")]
                if sum(1 for _ in itertools.islice(copy, len(lengths))) < len(lengths):
                    return False
                log.truncate(sum(lengths))  # a killed writer may have left half a line
                shutil.copyfileobj(copy, log)
        self.forget(path)
        self._taken_over.add(name)
        self._on_take_over(path)
        return True


def _is_file_or_missing(path: str) -> bool:
    """Return False for a folder, a device or a pipe, which no copy can replace."""
    return os.path.isfile(path) or not os.path.exists(path)
