"""Decide what becomes of each file that a script changes, and record the files that it writes.

A script that catches up clears its folder again, and goes through the trained epochs with the run's present model. All
its calls succeed, but none destroys a file that the script has not written itself. The records of the run's nodes only
decide whether such a file comes back, by the `Journal`:

| while the script                    | the journal gets                                                     |
|-------------------------------------|----------------------------------------------------------------------|
| has not caught up                   | each change that destroys content of a file of the run's training    |
| repeats its own epochs              | also each such change to any other file, and what it creates         |
| skips epochs, whoever trained them  | also what it appends                                                 |

The earlier content of any other file goes to `DisplacedFiles`. Once the script has caught up, so does a model whose
score the script cannot know.

`file_watch` reports the calls, and `ScriptMemory` decides when they are undone. No failure here may end the training,
so each becomes one of `problems`.
"""

from __future__ import annotations

import collections
import contextlib
import filecmp
import os
import re
import threading
import time
import zlib
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from pathlib import Path
from types import CodeType
from typing import IO, Any

from adpsgd_node.resume.files.aside_file import Change, PathKind, copy_durably
from adpsgd_node.resume.files.displaced_files import DisplacedFiles
from adpsgd_node.resume.files.journal import KEPT_FOLDER, Journal, keep_beside
from adpsgd_node.resume.files.model_files import head_of, is_cut_off, is_model, series_of
from adpsgd_node.resume.files.open_files import OpenFile, OpenFiles, Use, mapped_files
from adpsgd_node.resume.files.other_trainings import OtherTrainings
from adpsgd_node.resume.files.own_versions import OwnVersions
from adpsgd_node.resume.files.written_files import MAX_FILES, WrittenFiles, files_of_training
from adpsgd_node.resume.training_folders import NAME as TRAINING_NAME
from adpsgd_node.resume.training_folders import TRAINING_FILE
from adpsgd_node.source.frames import script_frames
from adpsgd_node.system.source_files import is_installed

MAX_LOGS = 32
MAX_TRACED_FOLDERS = 256
QUIET_S, MAX_QUIET_WAITS = 0.2, 25
"""How long other threads must have written nothing before a replay is undone, and how often that is awaited."""

_CACHES = ("/.cache/", "/__pycache__", "/.triton", "/torchinductor_")
"""Compilers and libraries fill these folders during the first epoch, and native code reads them later."""
_MAP_HEAD_BYTES = 1 << 20
_EARLIER_RUNS = "earlier"
"""The folder beside the checkpoints to which a reset moves them."""


class KeptFiles:
    """The files of one process of a script. All paths are absolute, and have no links among their folders."""

    def __init__(self, folder: Path, trainings: Sequence[Path] = (), previous: KeptFiles | None = None) -> None:
        """Protect the files that the record in a node's `SCRIPT_FOLDER` names.

        trainings: the `SCRIPT_FOLDER` of each of the script's trainings in their order, among them `folder`.
        previous: the files of the training from which the script has come.
        """
        self.folder, self.record = folder, WrittenFiles(folder)
        self.open_files: OpenFiles = OpenFiles() if previous is None else previous.open_files
        self.journal = Journal(folder, self.open_files)
        self.problems, self.withdrawn = self.journal.problems, self.journal.withdrawn
        self.own: OwnVersions = OwnVersions() if previous is None else previous.own
        self.displaced = DisplacedFiles(folder, self.problems)
        self.others = OtherTrainings(folder, trainings or [folder], self.problems)
        self.has_joined = False
        self.earlier = set(self.record.in_training)
        """The files of the training in earlier starts."""
        self.snapshot_ns = 0
        """The time of the snapshot that has the script's scores for these files; 0 if there is no sound one."""
        self.shared = self.journal.shared
        """The files of the training that the run's other nodes on this volume have recorded."""
        self.of_unknown_scores: set[str] = set()
        """The files that may hold the run's best model, although this script does not have that model's score."""
        self.has_scores = True
        """False once the script's loop is known to compare no scores, so that a later model supersedes any other."""
        self.routine: set[str] = set()
        """The `series_of` the files that scripts save without a better score, so that any later one supersedes them."""
        self.protected = self.earlier | self.others.of_later
        self.created: set[str] = set()
        """The new files that the script has written since it joined, while others were protected."""
        self.logs: set[str] = set()
        """The first files that the script has appended to, or had open at a snapshot."""
        self.new_folders: set[str] = set()
        """The folders that this start has created, and in which no earlier training has written a file."""
        self.folder_calls: dict[str, list[tuple[CodeType, int]]] = {}
        """The script's running lines when it created each of the first of these folders, after a restart."""
        self.changed: dict[str, None] = {}
        """The files that the script has changed since it joined, or since the reader has cleared this."""
        self.removed: set[str] = set()
        """The files that may be gone without the script's knowledge. If it removes one of them, that succeeds."""
        self._arriving: set[str] = set()
        """The targets of a renaming that is under way. All files of a folder are reported before any of them moves."""
        self.renamed_best: dict[str, str] = {}
        """For the file to which this start saves its best model, the file that has the model of the restored score."""
        self.before_access: Callable[[], None] = lambda: None
        """Is called before the script opens or changes a file, while files are protected."""
        self.before_undo: Callable[[Collection[str]], None] = lambda _: None
        """Is called before changes are undone, with the files that `take_recent` would return."""
        self.before_early_undo: Callable[[Collection[str]], None] = lambda _: None
        """Is called instead with the models that are undone within the script's call, as another node uses them."""
        self.on_change: Callable[[Change], None] = lambda _: None
        self.fetch_missing: Callable[[str], bool] = lambda _: False
        """Is called if the script cannot read a file, as that is missing; returns whether the file has been made."""
        self.lacks_entry: Callable[[str], bool] | None = None
        """Returns whether a log lacks the epoch that the script skips, so that the next `put_back` leaves it alone."""
        self.allows_removal = False
        """Whether the script is past its own epochs, and may rotate a file of its own away that is still protected."""
        self.earlier_folders = _folders_of(self.earlier)
        """The folders in which the training has written a file in earlier starts, and those above them."""
        self._is_restart = bool(self.protected) or not self.record.is_complete
        self.is_behind = self._is_restart
        """Whether the run was trained before this script's first step, so that any file may stem from that training."""
        self._is_catching_up = True
        self._resets_at_start = self._count_resets()
        checkpoints = re.escape(os.path.realpath(self.others.first.parent))
        names = rf"\d+|{re.escape(folder.name)}|{KEPT_FOLDER}|{TRAINING_NAME.pattern}|{_EARLIER_RUNS}|\.[^/]+"
        self._of_node = re.compile(rf"{checkpoints}/({names})(/|$)")
        """Matches the node's own files. A script that removes their folder must not find new files in it."""
        self._repeats = self._skips = False
        self._results: set[str] = set()
        """What the script has created while it repeated its own epochs, except for logs."""
        self._recent: set[str] = set()
        self._written: dict[str, None] = {}
        self._drafts: set[str] = set()
        self._maps: dict[str, object] = {}
        """The files that were mapped at the join, until their state changes. Data sets are mapped for writing, too."""
        self._writes = collections.Counter[int]()
        """The number of changes by each thread."""
        self._began_ns = _time_of_files(folder)
        self._lock = threading.RLock()  # scripts also save in threads
        self._repeated_logs: set[str] = set()
        """The files that have already got what the script appends between its previous training and this one."""
        if previous is not None:
            self._follow(previous)

    def _follow(self, previous: KeptFiles) -> None:
        self.problems += previous.problems
        self.displaced.notes += previous.displaced.notes
        for path in self.others.of_earlier - self.protected:
            self.own.add(path)
        for path in self.protected:  # their versions may be newer than what the script has written in this start
            self.own.discard(path)
        if previous.has_joined and (self.folder / TRAINING_FILE).exists():
            self._repeated_logs = set(self.others.of_earlier)
            self._is_restart = True
        if self.protects:
            self.open_files.report_to(self._writing)

    @property
    def protects(self) -> bool:
        return self._is_restart or bool(self.protected)

    # What the script does

    @contextlib.contextmanager
    def changing(self, path: str, change: Change, *, writes: bool = True, source: str = "") -> Iterator[None]:
        """Enclose a call of the script that changes a file.

        writes: False if the script only removes the name. source: the file that the call renames to this path.
        """
        is_undone = is_draft = False
        is_known = not source or self.knows_origin(source)
        if change is not Change.APPEND:
            self._repeated_logs.discard(path)
            if writes and path not in self.shared:
                self.others.before_overwriting(path)
        if self._is_catching_up and path in self.shared and not self._is_own(path):
            self.protected.add(path)
        if self.protects:
            self.before_access()
            self._writes[threading.get_ident()] += 1
            is_draft = self._repeats and self._is_draft(path)
            is_useless = path in self.protected and path not in self.journal.paths and _is_cut_off_file(path)
            has_no_result = is_draft or is_useless or self._is_placeholder(path) or not os.path.lexists(path)
            is_new = path not in self.journal.paths and has_no_result
            # A temporary file of native code must not come back once the script has renamed or removed it.
            is_consumed = not (writes or is_draft or self.knows_origin(path))
            is_removed = change is Change.UNLINK and not (writes or path in self.journal.paths)
            is_rotated = is_removed and self.allows_removal and path not in self.shared
            is_undone = not (is_useless or is_consumed or is_rotated) and self._is_undone(path, change)
            if is_new and writes and self.has_joined:
                self.created.add(path)
            if is_new and is_undone and change is not Change.APPEND:
                self._results.add(path)
        self.withdrawn.drop(path)
        if writes:
            self.withdrawn.bring_back_folder_of(path)
        with self._lock:
            if change is Change.APPEND and self.has_joined:
                self._note_log(path)
            self._read_own()
            if is_undone:
                self._recent.add(path)
            else:
                with contextlib.suppress(OSError):  # there is no such file, or the script's own call will fail, too
                    self._keep_foreign(path, change, writes=writes)
                if writes:
                    self._add(path)
                    self._note_writer(path, change, source)
            if self.has_joined and writes and change is not Change.APPEND and len(self._written) < MAX_FILES:
                self._written[path] = None
            if self.has_joined and len(self.changed) < MAX_FILES:
                self.changed[path] = None
                self.on_change(change)
        with contextlib.ExitStack() as stack:
            if source:
                self._arriving.add(path)
                stack.callback(self._arriving.discard, path)
            if is_undone:
                stack.enter_context(self.journal.changing(path, change, is_draft=is_draft, is_known=is_known))
            yield

    def _note_writer(self, path: str, change: Change, source: str) -> None:
        """Note whose content a file gets. What the script renames or appends to stays that of its writer."""
        is_foreign = bool(source) and self.knows_origin(source) and not self._is_own(source)
        if is_foreign:
            self.own.discard(path)
        elif change is not Change.APPEND or not os.path.lexists(path):
            self.own.add(path)

    def saved(self) -> None:
        """Note that a call has written a whole file. A running node may need its own version back at once."""
        with self._lock:
            self._read_own()
        if self.shared and (models := self._whole_models(self.shared.intersection(self.journal.paths))):
            self.before_early_undo(models)
            self.open_files.flush()
            self.journal.undo(models)

    @contextlib.contextmanager
    def changing_folder(self, path: str) -> Iterator[None]:
        """Enclose a call of the script that creates, removes or renames a folder."""
        if self.protects:
            self.before_access()
        self.withdrawn.bring_back_folder_of(path)
        is_new = not os.path.lexists(path)
        is_undone = path in self.journal.paths or (self._repeats and not _is_cache(path))
        if is_undone and is_new and path not in self.journal.paths:
            self._results.add(path)
        with self.journal.changing(path, Change.UNLINK) if is_undone else contextlib.nullcontext():
            yield
        if is_new and path not in self.earlier_folders and len(self.new_folders) < MAX_FILES:
            self.new_folders.add(path)
            if self.earlier and len(self.folder_calls) < MAX_TRACED_FOLDERS:
                self.folder_calls[path] = [(frame.f_code, frame.f_lineno) for frame in script_frames()]

    def before_read(self, path: str) -> None:
        """Bring a file back that the replay had created, as the script needs it."""
        if not self.withdrawn.bring_back(path):
            return
        has_best_model = self._give_best_model(path)
        self._add(path)
        self.own.add(path)
        if not has_best_model:
            self.problems.append(
                f"the script reads {path}, which it has written only while it replayed its trained epochs. If the "
                "file depends on the model, it stems from the model at the restart"
            )

    def _give_best_model(self, path: str) -> bool:
        """Replace the replay's best model by the one from before the restart; return False for any other file."""
        if (earlier := self.renamed_best.get(path)) is None or not os.path.isfile(earlier):
            return False
        with contextlib.suppress(OSError):
            copy_durably(os.path.realpath(earlier), path)
            return True
        return False

    def opened(self, file: IO[Any], opened: OpenFile) -> None:
        """Note a file that the script has opened for writing, as it may keep a log open for the whole training."""
        is_brief = self._skips or threading.current_thread() is not threading.main_thread()
        opened.is_result = is_brief and not opened.appends and opened.path not in self.journal.paths
        self.open_files.add(file, opened, self._writing if self.protects else None)

    def opened_draft(self, path: str) -> None:
        """Note an empty file that the script has opened by its descriptor, as `tempfile` does."""
        if self.protects and not self.knows_origin(path):
            self._drafts.add(path)

    @contextlib.contextmanager
    def _writing(self, opened: OpenFile, method: str) -> Iterator[None]:
        """Enclose a call of a method of an open file."""
        path, writes = opened.path, method in ("write", "truncate")
        if writes and not self.open_files.is_flushing:
            self.before_access()
        self._writes[threading.get_ident()] += 1
        # numpy, `shutil` and `mmap` write by the descriptor. That of a text file is only for `fsync` or a lock.
        lends = method == "fileno" and not opened.is_text
        change = Change.MODIFY if method == "truncate" or (writes and not opened.is_at_end) else Change.APPEND
        is_log = opened.use is Use.LOG and not opened.is_result and (writes or lends)
        if path in self.journal.paths or (is_log and self._is_undone(path, change)):
            with self.journal.changing(path, change):
                if lends:
                    self.journal.lend(path)
                yield
        else:
            yield
        if method == "close":
            self.journal.take_back(path)

    def knows_origin(self, path: str) -> bool:
        """Return False for a file that has appeared since this start, although the script was not seen to write it."""
        known = self.journal.at_start, self.record.in_training, self.record.before_training, self._drafts, self.shared
        with contextlib.suppress(OSError):
            return any(path in paths for paths in known) or os.lstat(path).st_ctime_ns < self._began_ns
        return True

    def is_protected_folder(self, path: str) -> bool:
        """Return whether a script that has joined had filled this folder before its restart."""
        prefix = path + os.sep
        return self.has_joined and os.path.isdir(path) and any(file.startswith(prefix) for file in self.protected)

    def is_taken_by_rival(self, path: str) -> bool:
        """Return whether a missing model is one that another node's script may have removed or renamed first."""
        return self.has_joined and (path in self.shared or self.own.has_saved_model(path))

    def is_gone_by_restart(self, path: str) -> bool:
        """Return whether the script may count on a file or a folder that is gone, so that removing it must succeed."""
        is_earlier = self.protects and self.has_joined and (path in self.earlier or path in self.earlier_folders)
        is_listed = is_earlier or path in self.withdrawn.files or path in self.withdrawn.folders
        return (is_listed or path in self.removed) and not os.path.lexists(path)

    # What the node decides

    def joined(self, *, leads: bool) -> None:
        """Note that the script has joined. leads: whether this is rank 0, which puts back what others have left."""
        if not self.record.path.exists():  # the run was reset meanwhile, or the script has cleared this folder
            self.record = WrittenFiles(self.folder)
            self._accept(list(self.journal.paths))
            self.end_replay()
            self.is_behind = self._is_restart = False
            if self._count_resets() > self._resets_at_start:  # the new run has nothing to do with these files
                self.earlier.clear()
                self.earlier_folders.clear()
        if leads:
            self.journal.adopt()
        self._undo(self._repeated_logs.intersection(self.journal.paths))
        self._repeated_logs.clear()
        self.has_joined = True
        for opened in self.open_files.named():
            self._add(opened.path)
        self._maps = {path: _state_of_map(path) for path in mapped_files() & self.record.before_training}

    def _count_resets(self) -> int:
        """Return how often the node has moved a run's checkpoints aside."""
        try:
            return len(os.listdir(self.others.first.parent / _EARLIER_RUNS))
        except OSError:
            return 0

    def learn(self, *, others: Iterable[Path], earlier: Iterable[str] = ()) -> None:
        """Protect further files of the training, and bring back those that the script has destroyed so far.

        others: the `SCRIPT_FOLDER` of each of the run's other nodes on this volume.
        earlier: files of earlier starts, which a damaged record may lack.
        """
        self.shared.update(*map(files_of_training, others))
        for path in [path for path in earlier if path not in self.earlier]:
            self._is_restart = True
            self.earlier.add(path)
            self.protected.add(path)
            self._add(path)
        self.open_files.flush()
        self._read_own()
        uses = self.open_files.uses()
        for path, kept in list(self.displaced.of_catching_up):
            is_as_left = not os.path.lexists(path) or self.own.is_unchanged(path)
            is_of_training = path in self.shared or path in self.earlier
            can_come_back = is_of_training and is_as_left and uses.get(path, Use.LOG) is Use.LOG
            logs = [opened for opened in self.open_files.named() if opened.path == path]
            if can_come_back and self.displaced.give_back(path, kept):
                self.own.discard(path)
                for log in logs:
                    log.reopen()

    def show_own_models(self) -> None:
        """Put this training's saved models in place, where another training has saved its own under the same name."""
        paths = self.others.to_swap(self.earlier - self.shared)
        self._undo(paths.intersection(self.journal.paths))
        for path in paths:
            self.others.swap(path)
            self.own.discard(path)

    def adopt(self, path: str) -> None:
        """Count a copy that the node has made as a file of the script's earlier training."""
        self.withdrawn.drop(path)
        self._add(path)
        self.own.add(path)
        if self.protects:
            self.protected.add(path)
            self.earlier.add(path)

    def flush(self) -> None:
        """Flush the files that the script has open for writing, and record the mapped ones that it has changed."""
        self.open_files.flush()
        with self._lock:
            self._read_own()
        for opened in self.open_files.named():
            self._note_log(opened.path)
        for path in [path for path, state in self._maps.items() if _state_of_map(path) != state]:
            del self._maps[path]
            self._add(path)

    def take_changed(self) -> list[str]:
        """Return `changed`, and clear it."""
        with self._lock:
            changed, self.changed = self.changed, {}
        return list(changed)

    def take_written(self) -> list[str]:
        """Return the files that the script has written or renamed since the last call."""
        with self._lock:
            written, self._written = self._written, {}
        return list(written)

    @property
    def has_recent(self) -> bool:
        return bool(self._recent)

    def take_recent(self) -> set[str]:
        """Return the files that have gone through the journal since the last call."""
        with self._lock:
            recent, self._recent = self._recent, set()
        return recent

    def set_stage(self, *, repeats: bool, skips: bool) -> None:
        """Choose the changes that are to be undone from here on; see the table above."""
        if skips and self.protects and not self._skips:
            self.open_files.flush()
        self._repeats, self._skips = repeats and self.protects, (skips or self._skips) and self.protects

    def put_back(self) -> None:
        """Make the earlier files and the logs as they were, and let the script append again.

        What the script has created stays until `end_replay`, as its variables may still refer to it.
        """
        if self._skips:
            self._await_writers()
        self._skips = False
        if self.lacks_entry is not None:
            of_others = self.shared - self.earlier
            self._accept(list(filter(self.lacks_entry, self.journal.paths.keys() - of_others)))
            self.lacks_entry = None
        paths = self.journal.paths.copy()
        self._undo([path for path in paths if paths[path] is not PathKind.FOLDER and path not in self._results])

    def put_models_back(self, paths: Iterable[str]) -> None:
        """Put back the saved models among these files, so that not all of them take their room twice."""
        self._undo(self._whole_models(paths))

    def _whole_models(self, paths: Iterable[str]) -> set[str]:
        """Return the models among these files that have replaced an earlier file, and are no longer open."""
        models = {path for path in paths if self.journal.paths.get(path) is PathKind.FILE and is_model(path)}
        return models - self._results - {opened.path for opened in self.open_files.named()}

    def end_replay(self, *, keep: Iterable[str] = (), protect: Iterable[str] = ()) -> None:
        """Undo all changes. keep: created files that stay. protect: the only files that are protected from here on."""
        if self.lacks_entry is not None:
            self.put_back()
        if self._skips or self._repeats:
            self._await_writers()
        self._repeats = self._skips = False
        self._accept(self._results.intersection(keep))
        self._undo(paths := list(self.journal.paths))
        for path in self.open_files.uses().keys() & paths if paths else ():
            self._add(path)
        self.protected = set(protect)
        self.created.clear()
        self._results.clear()

    def release(self, *, keep: Iterable[str] = ()) -> None:
        """Like `end_replay`, and let the script change all files from here on."""
        self.end_replay(keep=keep)
        self._is_restart = False
        self._end_guard()
        self.open_files.stop_reporting()

    def accept(self) -> None:
        """Like `release`, but leave the earlier files as the script has made them since the last `put_back`."""
        self._accept(self.journal.paths.keys() - self._results)
        self.release()

    def keep_both(self) -> None:
        """Leave the results of a script that has ended without joining, with the earlier files beside them."""
        self.is_behind = True  # only the join would have shown whether the run is trained
        self.open_files.flush()
        for file in filter(None, map(self.journal.find, list(self.journal.paths))):
            with contextlib.suppress(OSError):  # the script has removed the file, which is then put back
                if not filecmp.cmp(file.path, file.content, shallow=False):
                    keep_beside(file.content, file.path)
                self.journal.forget([file.path])
        self.release()

    def _is_undone(self, path: str, change: Change) -> bool:
        if path in self._results and not self._repeats:  # the code after the loop writes this file, too
            self._accept([path])
        if path in self.journal.paths or path in self._repeated_logs:
            return True
        if (self._skips if change is Change.APPEND else self._repeats) and not _is_cache(path):
            return True
        if change is Change.APPEND:
            return self._skips and path in self.earlier
        return path in self.protected and path not in self.created and os.path.lexists(path)

    def _is_placeholder(self, path: str) -> bool:
        """Return whether a replay changes a model that only the code before the loop has saved."""
        is_of_training = path in self.earlier or path in self.shared
        is_from_before_loop = path in self.record.before_training and not is_of_training
        return self._repeats and self.has_joined and is_from_before_loop and is_model(path)

    def _is_draft(self, path: str) -> bool:
        with contextlib.suppress(OSError):
            return path in self._drafts or not (os.lstat(path).st_size or self.knows_origin(path))
        return False

    def _undo(self, paths: Collection[str]) -> None:
        if paths:
            self.open_files.flush()
            self.before_undo(self._recent.copy())
            self.journal.undo(paths)

    def _accept(self, paths: Collection[str]) -> None:
        self.journal.forget(paths)
        self._results.difference_update(paths)
        for path in filter(os.path.isfile, paths):
            self._add(path)
            self.own.add(path)

    def _await_writers(self) -> None:
        """Wait until the replay's last entries reach their files. TensorBoard, for one, writes them in a thread."""
        self._writes.pop(threading.get_ident(), None)
        for _ in range(MAX_QUIET_WAITS):
            if not self._writes:
                break
            self._writes.clear()
            time.sleep(QUIET_S)  # a thread that still writes enters `_writes` again meanwhile
        self.open_files.flush()

    def _keep_foreign(self, path: str, change: Change, *, writes: bool) -> None:
        """Keep a file that the script is about to destroy for good, unless the script knows what the file holds."""
        is_renamed = change is Change.MODIFY and not writes
        if change is Change.APPEND or is_renamed:
            return
        is_first_change, is_routine = path not in self.own, series_of(path) in self.routine
        may_have_rival = self.has_scores and not is_routine
        if not (self._is_catching_up or is_first_change or may_have_rival):  # the usual case needs no look at the file
            return
        # The script may have made its own name a hard link to an earlier file, which a write would change, too.
        changes_other_name = self._is_catching_up and change is not Change.UNLINK and os.lstat(path).st_nlink > 1
        if (self._is_own(path) and not changes_other_name) or not self._has_content(path):
            return
        if self._is_catching_up:
            is_temporary = not (writes or self.knows_origin(path) or is_model(path))  # as of a compiler
            if not is_temporary:
                self.displaced.keep_in_catching_up(path, change, is_of_setup=self._is_of_setup(path))
            return
        if is_first_change and path in self.of_unknown_scores:
            self.displaced.keep_inherited(path, change, writes=writes, may_be_best=True)
        elif is_first_change and _time_of(path) <= self._began_ns:
            may_be_of_run = self.is_behind or path in self.shared
            is_superseded = is_routine and path in self.shared
            if may_be_of_run and not is_superseded:
                may_be_best = self.record.began_late and is_model(path)
                self.displaced.keep_inherited(path, change, writes=writes, may_be_best=may_be_best)
        elif may_have_rival and is_model(path, or_archive=True):
            self.displaced.keep_rival(path, change)

    def _has_content(self, path: str) -> bool:
        """Return whether a path is a file whose loss would matter."""
        is_file = os.path.isfile(path) and not os.path.islink(path)
        if not is_file or _is_cache(path) or self._of_node.match(path):
            return False
        return os.path.getsize(path) > 0 and not is_cut_off(path)

    def _is_own(self, path: str) -> bool:
        """Return whether the script has written the present version of a file, and knows what that holds."""
        if path in self.own:
            return self.own.is_unchanged(path)
        if path in self.shared:
            return path in self.earlier and _time_of(path) < self.snapshot_ns
        if path in self.earlier:
            return self.snapshot_ns > 0
        return self._is_of_setup(path) and not is_model(path)

    def _is_of_setup(self, path: str) -> bool:
        """Return whether a file is as an earlier start has written it before its training."""
        return path in self.record.before_training and _time_of(path) <= self.record.setup_ended_ns

    def _read_own(self) -> None:
        """Note the versions of the files that the script has finished writing."""
        if self.own.unread:
            self.own.read(except_for=self._arriving | {opened.path for opened in self.open_files.named()})
        self.displaced.compare_rivals(except_for=self.own.unread)

    def _end_guard(self) -> None:
        """Let the script destroy files from here on, other than models that it does not know."""
        if self._is_catching_up:
            self._is_catching_up = False
            self.displaced.settle(was_behind=self.is_behind)
            with contextlib.suppress(OSError):  # the next start then keeps the files of the script's setup, too
                if self.record.before_training:
                    self.record.end_setup(_time_of_files(self.folder))

    def _note_log(self, path: str) -> None:
        if len(self.logs) < MAX_LOGS:
            self.logs.add(path)

    def _add(self, path: str) -> None:
        try:
            self.record.add(path, in_training=self.has_joined)
        except OSError as error:
            self.problems.append(
                f"cannot write {self.record.path}: {error.strerror}. A restart may overwrite the script's files. If "
                "the script clears that folder, give the node another --output"
            )


def _folders_of(paths: Iterable[str]) -> set[str]:
    folders = set(map(os.path.dirname, paths))
    return folders | {str(parent) for folder in folders for parent in Path(folder).parents}


def _time_of_files(folder: Path) -> int:
    """Return the present time in nanoseconds by the clock of a file system, which may lag behind the machine's."""
    with contextlib.suppress(OSError):
        os.utime(folder)
        return folder.stat().st_ctime_ns
    return time.time_ns()


def _time_of(path: str) -> int:
    """Return when a file was last written, in nanoseconds; 0 for a missing file."""
    with contextlib.suppress(OSError):
        return os.lstat(path).st_mtime_ns
    return 0


def _state_of_map(path: str) -> object:
    """Return a value that changes when the script writes to a mapped file. Not each such write changes its time."""
    with contextlib.suppress(OSError):
        return os.stat(path).st_mtime_ns, zlib.crc32(head_of(path, _MAP_HEAD_BYTES))
    return None


def _is_cache(path: str) -> bool:
    return is_installed(path) or any(part in path for part in _CACHES)


def _is_cut_off_file(path: str) -> bool:
    return os.path.isfile(path) and not os.path.islink(path) and is_cut_off(path)
