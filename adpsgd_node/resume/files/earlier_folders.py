"""Give a restarted script that writes to a new folder the files that it has left in its earlier one.

A script may name its folder after its start. It does not write the files of its trained epochs again, but may read them
after its loop. So the node copies them, and they then count as the script's own, as those in a fixed folder do.

Two kinds of evidence show which folder has taken the place of which:

- A constant of the loop, or the working directory, is a part of the earlier paths, and has another value in this start.
- A library keeps the folder's name. The script then misses a file, or saves a model, in a folder that this start has
  created before its loop, and an earlier folder in the same place has such a file.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Collection, Iterable, Mapping
from pathlib import Path

from adpsgd_node.resume.files.aside_file import copy_durably
from adpsgd_node.resume.files.kept_files import KeptFiles
from adpsgd_node.resume.files.model_files import is_cut_off, is_model, series_of
from adpsgd_node.source.frames import running_frames

MAX_COPIED_BYTES = 1 << 30
"""Most bytes that one start copies in advance. A further file is copied when the script opens it."""
LEAST_STAMP_LENGTH = 4
"""A shorter text may be a part of a name by chance."""

_DRAFT = ".adpsgd-copy"
"""The name of a copy until it is whole."""


class EarlierFolders:
    """The folders that one start of a script has replaced. All paths are absolute."""

    def __init__(self, files: KeptFiles, warn: Callable[[str], None], inform: Callable[[str], None]) -> None:
        """Create it when the script joins."""
        self.copies: set[str] = set()
        self._files, self._warn, self._inform = files, warn, inform
        self._earlier = list(files.record.in_training)
        """The files of earlier starts, the newest last."""
        self._of_start: set[str] = set()
        """The folders that this start has created before its loop. One of the loop's may be that of a single epoch."""
        self._changes: list[tuple[str, str]] = []
        """The earlier and the present form of each part of a path that the script's constants have changed."""
        self._replaced: dict[str, str] = {}
        """The earlier folder of each new one."""
        self._named: set[str] = set()
        self._room_bytes = MAX_COPIED_BYTES

    def begin(self, texts: Mapping[str, str], *, except_for: Collection[str]) -> None:
        """Fill the folders that the script's constants show. Call it in the first round of the script's loop.

        texts: the present value for each earlier one that has changed.
        """
        self._of_start = _created_before_loop(self._files)
        self._changes = [change for old, new in texts.items() if all(change := _difference(old, new))]
        earlier_folders = self._files.earlier_folders
        named = [Path(os.path.realpath(text)) for text in texts.values()]
        for folder in sorted(earlier_folders) if self._changes else ():
            parent, name = os.path.split(folder)
            for old, new in self._changes:
                is_stamped = len(old) >= LEAST_STAMP_LENGTH and old in name
                if folder.endswith(os.sep + old):
                    target = folder.removesuffix(old) + new
                elif is_stamped:
                    target = os.path.join(parent, name.replace(old, new))
                else:
                    continue
                # The script may create its folder only when it first saves.
                is_used = target in self._of_start or any(path.is_relative_to(target) for path in named)
                if is_used and target not in earlier_folders:
                    self._replaced[target] = folder
        self.fill(except_for=except_for, is_first=True)

    def note_saved(self, paths: Iterable[str], *, copies: bool) -> None:
        """Find further folders by the models that the script has saved.

        copies: False for a Trainer, which knows the paths of its earlier checkpoints, and would rotate the copies.
        """
        for path in paths if self._of_start or self._changes else ():
            is_known = any(Path(path).is_relative_to(folder) for folder in self._replaced)
            if is_known or not is_model(path) or not (source := self._counterpart(path, any_number=True)):
                continue
            self._note_folders(source, path)
            if copies:
                self.fill()
            for new in self._replaced.keys() - self._named:
                self._named.add(new)
                self._inform(f"{_moved(new)}. Its files from before the restart are in {self._replaced[new]}")

    def fetch(self, path: str) -> bool:
        """Copy a file that the script misses from an earlier folder; return whether there was one."""
        if not (source := self._counterpart(path, any_number=False)) or not self._copy(source, path):
            return False
        self._note_folders(source, path)
        self.fill()
        return True

    def fill(self, *, except_for: Collection[str] = (), is_first: bool = False) -> None:
        """Copy the earlier files that the new folders lack, and name each earlier folder once.

        is_first: whether the script has yet to train. The earlier files then replace those that it has begun again
            before its loop, such as a table's header, or the untrained model as its best one.
        """
        files = self._files
        begun = files.record.before_training - {opened.path for opened in files.open_files.named()} if is_first else ()
        for new, old in self._replaced.items():
            sizes = {path: _size_of(path) for path in self._earlier if path.startswith(old + os.sep)}
            left = 0
            for source in sorted(sizes.keys() - set(except_for), key=sizes.__getitem__):
                target = new + source.removeprefix(old)
                is_begun = target in begun and os.path.dirname(target) in self._of_start
                is_due = is_begun or not (target in self.copies or os.path.lexists(target))
                if not is_due or not os.path.isfile(source):
                    continue
                if sizes[source] <= self._room_bytes and self._copy(source, target):
                    self._room_bytes -= sizes[source]
                else:
                    left += 1
            if new not in self._named:
                self._named.add(new)
                self._report(new, old, left)

    def _report(self, new: str, old: str, left: int) -> None:
        if left:
            self._warn(
                f"{_moved(new)}, which lacks {left} of its files from before the restart, as they are too large or "
                f"cannot be copied. They are in {old}. If the script lists its files, copy them yourself"
            )
        else:
            self._inform(f"{_moved(new)}, so the node copies its files from before the restart there, from {old}")

    def _counterpart(self, path: str, *, any_number: bool) -> str:
        """Return the newest earlier file that has had the place of this one; empty if there is none.

        any_number: whether the numbers in the two names may differ, as those of two epochs do.
        """
        form = series_of if any_number else str
        parts = Path(path).parts
        free = {len(parent.parts) - 1 for parent in Path(path).parents if str(parent) in self._of_start}
        by_text = {form(path.replace(new, old)) for old, new in self._changes if new in path}
        for earlier in reversed(self._earlier) if free or by_text else ():
            others = Path(earlier).parts
            is_beside = len(others) == len(parts) and all(
                at in free or part == others[at] or (at > max(free, default=at) and form(part) == form(others[at]))
                for at, part in enumerate(parts)
            )
            is_match = (free and is_beside) or form(earlier) in by_text
            if is_match and earlier != path and os.path.isfile(earlier):
                return earlier
        return ""

    def _note_folders(self, source: str, path: str) -> None:
        """Note the folders of an earlier file and of its present place, if one has replaced the other."""
        for old, new in zip(Path(source).parents, Path(path).parents, strict=False):
            is_stamped = any(text in new.name for _, text in self._changes if len(text) >= LEAST_STAMP_LENGTH)
            if old.name != new.name and (str(new) in self._of_start or is_stamped):
                self._replaced.setdefault(str(new), str(old))
                return

    def _copy(self, source: str, target: str) -> bool:
        if is_cut_off(source):
            return False
        draft = Path(target).with_name(_DRAFT)
        try:
            draft.parent.mkdir(parents=True, exist_ok=True)
            copy_durably(source, draft)
            draft.replace(target)
        except OSError:
            with contextlib.suppress(OSError):
                draft.unlink()
            return False
        self.copies.add(target)
        self._files.adopt(target)
        return True


def _created_before_loop(files: KeptFiles) -> set[str]:
    if not files.folder_calls:
        return set()
    in_loops = {
        (running.frame.f_code, line)
        for running in running_frames()
        for loop in running.loops
        for line in range(loop.lineno, (loop.end_lineno or 0) + 1)
    }
    return {folder for folder, calls in files.folder_calls.items() if in_loops.isdisjoint(calls)}


def _moved(folder: str) -> str:
    return f"the script writes to the new folder {folder}"


def _difference(old: str, new: str) -> tuple[str, str]:
    """Return two paths without the folders and the name that they have in common at their beginnings and ends."""
    before, after = list(Path(old).parts), list(Path(new).parts)
    for end in (0, -1):
        while before and after and before[end] == after[end]:
            del before[end], after[end]
    return os.sep.join(before), os.sep.join(after)


def _size_of(path: str) -> int:
    with contextlib.suppress(OSError):
        return os.path.getsize(path)
    return 0
