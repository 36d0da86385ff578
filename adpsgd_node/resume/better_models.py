"""Keep a model that a script saves while it catches up, if that model beats the script's best one.

Such a file is undone with the rest of the replay, and the script gets its earlier score back. But the replay's model
may be from inside an epoch, and after a kill the script trains some epochs again, so that file may have the best model
of the whole run. A copy stays in `KEPT_FOLDER` until the script has saved a better one.
"""

from __future__ import annotations

import contextlib
import filecmp
import math
import os
from collections.abc import Callable, Collection, Iterable
from pathlib import Path
from typing import NamedTuple

import torch

from adpsgd_node.resume.files.aside_file import copy_durably
from adpsgd_node.resume.files.journal import new_kept_folder
from adpsgd_node.resume.files.model_files import is_model
from adpsgd_node.resume.plain_json import decode
from adpsgd_node.resume.snapshot import Value
from adpsgd_node.source.loop_data import Role
from adpsgd_node.system.file_sync import sync_folder

MAX_FILES = 64
"""Most files that are kept for one score. A large model has several."""


class _Kept(NamedTuple):
    score: float
    folder: Path
    originals: list[Path]


class BetterModels:
    """The copies that one start of a script has kept, for each of its scores."""

    def __init__(self, folder: Path, stored: Iterable[Value], problems: list[str]) -> None:
        """folder: the node's `SCRIPT_FOLDER`. stored: the values from before the restart. problems: gets warnings."""
        self._folder, self._stored, self._problems = folder, _scores(stored), problems
        self._first: dict[str, float] | None = None
        self._seen: dict[str, float] = {}
        self._rises: dict[str, bool] = {}
        """Whether a higher value is better, for each score that was seen to change."""
        self._kept: dict[str, _Kept] = {}
        self._held: dict[Path, Path] = {}
        """Where the replay's version is of each model that was undone before its score could be read."""

    def hold(self, paths: Iterable[str]) -> None:
        """Keep the present version of these models until the next `note`."""
        for path in map(Path, paths):
            self._release([path])
            with contextlib.suppress(OSError):  # on a full disk, the run's own files come first
                self._held[path] = held = new_kept_folder(self._folder) / path.name
                try:
                    os.link(path, held)
                except OSError:  # another file system, or one without links
                    copy_durably(path, held)

    def note(self, changed: Collection[str], capture: Callable[[], list[Value]]) -> None:
        """Keep the models among the files that the replay has just changed, if they came with a better score.

        capture: returns the script's variables. The first call of `note` reads their initial values.
        """
        models = [Path(path) for path in sorted(changed) if is_model(path)][:MAX_FILES]
        if not models and self._first is not None:
            return
        before, self._seen = self._seen, _scores(capture())
        if self._first is None:
            self._first = self._seen
        self._note_directions(self._first, self._seen)
        for name, score in self._seen.items():
            stored = self._stored.get(name)
            is_superseded = stored is not None and (stored == score or self._beats(name, stored, score))
            if models and score != before.get(name) and not is_superseded:
                self._keep(name, score, models)
        self._release(list(self._held))

    def drop_superseded(self, before: Iterable[Value], after: Iterable[Value]) -> None:
        """Remove the copies that are not needed any more, given the values of two snapshots in a row."""
        if not self._kept:
            return
        scores = _scores(after)
        self._note_directions(_scores(before), scores)
        for name, kept in list(self._kept.items()):
            if name in scores and (self._beats(name, scores[name], kept.score) or _is_in_place(kept)):
                self._drop(name)

    def take_notes(self) -> list[str]:
        """Return a line for the log about each copy that is left, and leave these copies for good."""
        kept, self._kept = self._kept, {}
        return [
            f"while it caught up with the run, the script has saved a model with `{name}` = {one.score:.6g}, which may "
            f"be better than its best one. The node keeps that model in {one.folder}"
            for name, one in kept.items()
        ]

    def _note_directions(self, before: dict[str, float], after: dict[str, float]) -> None:
        """Learn which values are better from the change of each score, as a script only ever improves one."""
        for name in before.keys() & after.keys():
            if before[name] != after[name]:
                self._rises[name] = after[name] > before[name]

    def _beats(self, name: str, score: float, other: float) -> bool:
        """Return whether a score is known to be better than another one."""
        if name not in self._rises:
            return False
        return score > other if self._rises[name] else score < other

    def _keep(self, name: str, score: float, models: list[Path]) -> None:
        try:
            kept = _Kept(score, new_kept_folder(self._folder), models)
            for model, copy in zip(models, _copies_of(kept), strict=True):
                copy.parent.mkdir(parents=True, exist_ok=True)
                copy_durably(self._held.get(model, model), copy)
                sync_folder(copy.parent)
        except OSError as error:
            self._problems.append(
                f"cannot keep {models[0]}, which the restarted script has saved with a better score: {error.strerror}"
            )
            return
        self._drop(name)
        self._kept[name] = kept

    def _drop(self, name: str) -> None:
        if (kept := self._kept.pop(name, None)) is not None:
            for copy in _copies_of(kept):
                _remove(copy)

    def _release(self, paths: Iterable[Path]) -> None:
        for path in paths:
            if (held := self._held.pop(path, None)) is not None:
                _remove(held)


def _remove(copy: Path) -> None:
    """Remove a copy, and the folders that are then empty. Other kept versions may have joined it there."""
    with contextlib.suppress(OSError):
        copy.unlink(missing_ok=True)
        os.removedirs(copy.parent)


def _copies_of(kept: _Kept) -> list[Path]:
    """Return the paths of the copies, with as much of the originals' folders as tells them apart."""
    common = Path(os.path.commonpath([model.parent for model in kept.originals]))
    return [kept.folder / model.relative_to(common) for model in kept.originals]


def _is_in_place(kept: _Kept) -> bool:
    """Return whether the script's own files still have what was copied."""
    with contextlib.suppress(OSError):
        return all(filecmp.cmp(*pair) for pair in zip(kept.originals, _copies_of(kept), strict=True))
    return False


def _scores(values: Iterable[Value]) -> dict[str, float]:
    """Return the scores that are single numbers."""
    scores = {}
    for value in values:
        if value.role == Role.SCORE.value and (value.is_measurement or type(value.data) is int):
            with contextlib.suppress(ValueError, TypeError):  # a damaged snapshot
                scores[value.name] = float(decode(value.data, torch.device("cpu")))
    return {name: score for name, score in scores.items() if not math.isnan(score)}
