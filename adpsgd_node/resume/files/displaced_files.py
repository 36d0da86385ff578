"""Keep the content of a file that the script is about to destroy, although it does not know that content.

Unlike the `Journal`, this leaves the script's own version in place. The earlier version goes to `KEPT_FOLDER` before
the script's call runs, so a crash at any moment loses nothing. On the same file system, that takes only a rename.
"""

from __future__ import annotations

import contextlib
import filecmp
import os
import shutil
import stat
from collections.abc import Collection
from pathlib import Path

from adpsgd_node.resume.files.aside_file import Change, copy_durably, stamp_of
from adpsgd_node.resume.files.journal import KEPT_FOLDER, keep_beside, new_kept_folder
from adpsgd_node.resume.files.model_files import is_model, series_of
from adpsgd_node.resume.files.own_versions import version_of
from adpsgd_node.system.file_sync import sync_folder

MAX_COPIED_BYTES = 256 << 20
"""Most bytes that one start copies of files other than models. A script may open its whole data set for writing."""
MAX_MODELS, MAX_OTHERS = 256, 8
"""Most models, and most other files, that are kept once the script has caught up."""
MAX_RIVALS = 2
"""Most models of other running scripts that are kept for each series of names. A later one supersedes them."""


class DisplacedFiles:
    """The earlier versions that one process has kept. No failure here may end the training."""

    def __init__(self, folder: Path, problems: list[str]) -> None:
        """folder: the node's `SCRIPT_FOLDER`. problems: gets the warnings."""
        self.notes: list[str] = []
        """Lines for the log that need no action."""
        self.of_catching_up: list[tuple[str, Path]] = []
        """The path and the kept version of each file that the script has destroyed while it catches up."""
        self._folder, self._problems = folder, problems
        self._kept_in: Path | None = None
        self._room_bytes = MAX_COPIED_BYTES
        self._not_kept: dict[str, tuple[list[int], str]] = {}
        """The stamp of each file that could not be kept while the script catches up, and the reason."""
        self._of_setup: set[str] = set()
        self._models = self._others = 0
        self._rivals: dict[str, list[Path]] = {}
        self._uncompared: dict[str, Path] = {}

    def keep_in_catching_up(self, path: str, change: Change, *, is_of_setup: bool = False) -> None:
        """Keep a file until `settle` decides whether the script had anything to catch up with.

        is_of_setup: whether the script has saved the file before its training, so that it holds none of the run's.
        """
        if is_of_setup:
            self._of_setup.add(path)
        try:
            self.of_catching_up.append((path, self._keep(path, change)))
        except OSError as error:
            self._not_kept.setdefault(path, (stamp_of(path), error.strerror or str(error)))

    def give_back(self, path: str, kept: Path) -> bool:
        """Move an entry of `of_catching_up` to its path again; return False if that fails."""
        try:
            os.makedirs(os.path.dirname(path), exist_ok=True)
            shutil.move(kept, path)
        except OSError:
            return False
        self.of_catching_up.remove((path, kept))
        _drop(kept)
        return True

    def settle(self, *, was_behind: bool) -> None:
        """End the catching up, and name what is kept.

        was_behind: False if the script begins its run, and so may replace any file, as under plain Python.
        """
        entries, self.of_catching_up = self.of_catching_up, []
        failures, self._not_kept = self._not_kept, {}
        needed = []
        for path, kept in entries:
            if was_behind and not _are_equal(path, kept):
                needed.append((path, kept))
            else:
                _drop(kept)
        if needed:
            self._name_kept(needed)
        lost = [(path, why) for path, (stamp, why) in failures.items() if stamp_of(path) != stamp]
        if lost and was_behind:
            path, why = lost[0]
            self._problems.append(
                f"the script has changed {_and_others(path, len(lost))} while it caught up with the run, and the node "
                f"could not keep the earlier content: {why}"
            )

    def keep_inherited(self, path: str, change: Change, *, writes: bool, may_be_best: bool) -> None:
        """Keep a file from before this start, which a script that has caught up replaces or removes.

        writes: False if the script only removes the name. A copy beside that file would be the next one to be removed.
        may_be_best: whether the file may have the best model of the run, whose score this script does not know.
        """
        if is_model(path):
            self._models += 1
            has_room = self._models <= MAX_MODELS
        else:
            self._others += 1
            has_room = self._others <= MAX_OTHERS
        if not has_room:
            return
        try:
            kept = keep_beside(path, path) if may_be_best and writes else self._keep(path, change)
        except OSError as error:
            self._problems.append(f"the script replaces {path}, and the node cannot keep that file: {error.strerror}")
            return
        if may_be_best:
            self._problems.append(
                f"the script replaces {path}, which may hold a better model: this script does not know that model's "
                f"score. The earlier file is kept as {kept}"
            )
        elif self._models + self._others == 1:
            self.notes.append(
                f"the script replaces {path}, which is from before this start. The node keeps such files in "
                f"{self._folder.with_name(KEPT_FOLDER)}"
            )

    def keep_rival(self, path: str, change: Change) -> None:
        """Keep a model that another program has saved since this start, as its score may be the better one."""
        with contextlib.suppress(OSError):  # that program has just removed the file
            self._uncompared[path] = self._keep(path, change)

    def compare_rivals(self, *, except_for: Collection[str]) -> None:
        """Drop the results of `keep_rival` that are not needed. except_for: the files that the script is writing."""
        for path in self._uncompared.keys() - except_for:
            kept = self._uncompared.pop(path)
            if version_of(path) == version_of(str(kept)):  # nodes that agree on a model save the same file
                _drop(kept)
            else:
                self._add_rival(path, kept)

    def _add_rival(self, path: str, kept: Path) -> None:
        rivals = self._rivals.setdefault(series_of(path), [])
        rivals.append(kept)
        if len(rivals) > MAX_RIVALS:
            _drop(rivals.pop(0))
        elif len(rivals) == 1:
            self.notes.append(
                f"the script replaces {path}, which another program has saved. The node keeps the last {MAX_RIVALS} "
                f"such versions in {self._folder.with_name(KEPT_FOLDER)}"
            )

    def _name_kept(self, entries: list[tuple[str, Path]]) -> None:
        models = [(path, kept) for path, kept in entries if path not in self._of_setup and is_model(str(kept))]
        path, kept = (models or entries)[0]
        (self._problems if models else self.notes).append(
            f"the script has replaced or removed {_and_others(path, len(entries))} while it caught up with the run. "
            f"The earlier version is kept as {kept}"
        )

    def _keep(self, path: str, change: Change) -> Path:
        """Keep a file, and return where. Raises `OSError`."""
        found = os.lstat(path)
        kept = self._free_place(path)
        if found.st_nlink == 1:  # else the script could still change the content by its other name
            with contextlib.suppress(OSError):  # another file system, or one without links
                if change is Change.UNLINK:
                    os.link(path, kept)
                elif change is Change.OVERWRITE and os.access(path, os.W_OK):
                    os.rename(path, kept)
                    Path(path).touch(stat.S_IMODE(found.st_mode))  # a file that is overwritten keeps its mode
        if not kept.exists():
            try:
                self._copy(path, kept, found.st_size)
            except OSError:
                _drop(kept)
                raise
        return kept

    def _copy(self, path: str, kept: Path, size: int) -> None:
        if not is_model(path):
            if size > self._room_bytes:
                raise OSError(f"it copies at most {MAX_COPIED_BYTES >> 20} MiB of files other than models")
            self._room_bytes -= size
        copy_durably(path, kept)
        sync_folder(kept.parent)

    def _free_place(self, path: str) -> Path:
        """Return a name in `KEPT_FOLDER` that shows where the file was, and create its folder."""
        whole = Path(path)
        name = whole.relative_to(Path.cwd() if whole.is_relative_to(Path.cwd()) else whole.anchor)
        if self._kept_in is None or not self._kept_in.is_dir() or os.path.lexists(self._kept_in / name):
            self._kept_in = new_kept_folder(self._folder)
        (self._kept_in / name).parent.mkdir(parents=True, exist_ok=True)
        return self._kept_in / name


def _drop(kept: Path) -> None:
    """Remove a kept version, and the folders that are then empty."""
    with contextlib.suppress(OSError):
        kept.unlink(missing_ok=True)
        os.removedirs(kept.parent)


def _are_equal(path: str, kept: Path) -> bool:
    with contextlib.suppress(OSError):
        return filecmp.cmp(path, kept, shallow=False)
    return False


def _and_others(path: str, count: int) -> str:
    return path if count == 1 else f"{path} and {count - 1} more"
