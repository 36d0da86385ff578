"""Find the files that belong to a script's best scores, and check after a restart that they still do.

No name decides: a file belongs to a score if the script has saved it between the same two snapshots in which that score
has changed, and never since. The only exception is one of a numbered series that goes on without a better score, such
as a checkpoint of each epoch: it belongs to the score only if the script keeps its best model in no other way.
"""

from __future__ import annotations

import filecmp
import os
from collections.abc import Callable, Collection, Iterable, Mapping
from pathlib import Path
from typing import NamedTuple

from adpsgd_node.resume.files import journal
from adpsgd_node.resume.files.model_files import is_cut_off, is_model, series_of
from adpsgd_node.resume.snapshot import Snapshot, Value
from adpsgd_node.source.loop_data import Role

MAX_STAMPS = 256
"""Most files whose size and time a snapshot has, besides those of the scores."""
MAX_BEST_FILES = 64
"""Most files of one score. A large model has several."""


def scores_of(values: Iterable[Value]) -> dict[str, str]:
    """Return a text for each score that is equal for equal values, also for NaN."""
    return {one.name: repr(one.data) for one in values if one.role == Role.SCORE.value}


def paths_of(snapshot: Snapshot) -> list[str]:
    return sorted({path for paths in snapshot.best_files.values() for path in paths})


def note_files(new: Snapshot, old: Snapshot, changed: list[str]) -> None:
    """Fill in the files of a snapshot. changed: the files that the script has changed since the old one."""
    before, after = scores_of(old.values), scores_of(new.values)
    improved = [name for name in after if before.get(name) != after[name]]
    models = [path for path in changed[-MAX_STAMPS:] if is_model(path, or_archive=True)] if improved else []
    for name in after:
        kept = [path for path in old.best_files.get(name, []) if path not in changed]
        if name not in improved and kept:
            series = set(map(series_of, changed[-MAX_STAMPS:]))
            of_score = [path for path in kept if series_of(path) not in series]
            has_copy = any(value.is_model or (value.lost and value.is_of_best) for value in new.values)
            kept = of_score if of_score or has_copy else kept
        new.best_files[name] = ([one for one in models if is_model(one)] or models) if name in improved else []
        new.best_files[name] = new.best_files[name][:MAX_BEST_FILES] or kept
    fresh = {path: _stamp(path) for path in changed[-MAX_STAMPS:]}
    stamps = {path: stamp for path, stamp in old.stamps.items() if path not in fresh} | fresh
    new.stamps = {path: stamps.get(path, []) for path in (*paths_of(new), *list(stamps)[-MAX_STAMPS:])}


def note_logs(new: Snapshot, old: Snapshot, logs: Iterable[str]) -> None:
    """Stamp the logs as they were at the beginning of the snapshot's epoch, to show whether they have that epoch."""
    for path in logs if new.epoch >= 0 else ():
        new.stamps[path] = old.stamps.get(path, []) if new.epoch == old.epoch else _stamp(path)


class HiddenScores:
    """Finds the scores whose comparison the source does not show, as in `best = library.save_if_better(loss, best)`.

    Such a number has changed twice along with the same file of a model, and both have then stayed for a whole epoch.
    """

    def __init__(self, stored: Snapshot) -> None:
        self.places = {tuple(value.place) for value in stored.values if value.role == Role.SCORE.value}
        """The variables that are scores, whatever the source shows."""
        self._changes: dict[str, _Change] = {}

    def note(self, new: Snapshot, changed: list[str]) -> None:
        """Give such numbers their role and their files in a snapshot. changed: the files since the last one."""
        for value in new.values:
            if value.role != Role.OTHER.value or not value.is_measurement:
                continue
            last = self._changes.get(value.name)
            if last is None or last.text != repr(value.data):
                models = {path for path in changed[-MAX_STAMPS:] if is_model(path, or_archive=True)}
                again = models & last.saved if last else set()
                self._changes[value.name] = _Change(repr(value.data), new.epoch, models, again)
                continue
            last.saved.difference_update(changed)
            last.saved_again.difference_update(changed)
            if last.saved_again and 0 <= last.epoch < new.epoch:
                self.places.add(tuple(value.place))
                value.role = Role.SCORE.value
                new.best_files[value.name] = sorted(last.saved_again)[:MAX_BEST_FILES]


class _Change(NamedTuple):
    """The latest change of a number."""

    text: str
    epoch: int
    saved: set[str]
    """The models that the script has saved along with it, and not since."""
    saved_again: set[str]
    """Those of them that it had saved along with the change before, too."""


class ReplayedBest:
    """Finds the files that a replay has created along with its own best scores, which need them if they stay."""

    def __init__(self) -> None:
        self._scores: dict[str, str] | None = None
        self._files: dict[str, set[str]] = {}

    @property
    def paths(self) -> set[str]:
        return set[str]().union(*self._files.values())

    def note(self, created: set[str], capture: Callable[[], list[Value]]) -> None:
        """Note the new files that the script has written since the last call. capture: returns its variables."""
        if created or self._scores is None:
            before, self._scores = self._scores or {}, scores_of(capture())
            self._files |= {name: created for name, score in self._scores.items() if before.get(name) != score}


def have_moved(earlier: Collection[str], present: Collection[str]) -> bool:
    """Return whether the script saves one of the files of a score under the same name in another folder."""
    names = {Path(path).name for path in earlier if path not in present}
    return any(Path(path).name in names for path in present if path not in earlier)


def changed_since(snapshot: Snapshot, written: list[str], at_start: Mapping[str, list[int]]) -> list[str]:
    """Return the files that were changed between a snapshot and this start.

    written: all files of the script, in their order. at_start: the earlier stamps of those that this start has changed.
    """
    # The stamp of a link is that of the file to which it points.
    targets = {path: os.path.realpath(path) if os.path.islink(path) else path for path in snapshot.stamps}
    changed = (path for path, stamp in snapshot.stamps.items() if at_start.get(targets[path], _stamp(path)) != stamp)
    return [*changed, *written[snapshot.files :]]


def is_unchanged(snapshot: Snapshot, path: str) -> bool:
    """Return whether a file exists, and is as it was at a snapshot."""
    return bool(stamp := _stamp(path)) and snapshot.stamps.get(path) == stamp


def renew_stamps(snapshot: Snapshot, *, except_for: Collection[str]) -> None:
    """Update the stamps of the files that were put back, as some shares cannot give a file its earlier time."""
    snapshot.stamps |= {path: _stamp(path) for path in snapshot.stamps if path not in except_for}


def forget_changed(snapshot: Snapshot) -> bool:
    """Drop the changed files of each score that still has an unchanged one; return whether any were dropped."""
    before = dict(snapshot.best_files)
    for name, paths in before.items():
        snapshot.best_files[name] = [path for path in paths if is_unchanged(snapshot, path)] or paths
    return snapshot.best_files != before


def missing_file(snapshot: Snapshot, created: Collection[str], set_aside: Collection[str]) -> str:
    """Return a file of a score of which no whole file is left, or else nothing.

    created: see `keep_beside`. set_aside: the files that the script has destroyed, and that are yet to come back.
    """
    in_place = (paths for paths in snapshot.best_files.values() if not any(path in set_aside for path in paths))
    gone = (paths for paths in in_place if not _left_of(paths, created))
    return next((path for paths in gone for path in paths), "")


def keep_beside(snapshot: Snapshot, created: Collection[str]) -> list[str]:
    """Copy the files of the scores to names that the script does not overwrite, and return these. Raises `OSError`.

    created: the new files of this start. If one of them has taken the place of an old file, the copy goes beside it.
    """
    copies = []
    for path in _left_of(paths_of(snapshot), created):
        new = Path(next((one for one in sorted(created) if Path(one).name == Path(path).name), path))
        earlier = (str(one) for one in new.parent.glob(f"*.{journal.BESIDE}*") if one.name.startswith(new.stem))
        same = next((one for one in earlier if filecmp.cmp(one, path)), None)
        copies.append(same or journal.keep_beside(os.path.realpath(path), str(new)))  # a link's target may be removed
    return copies


def _left_of(paths: list[str], created: Collection[str]) -> list[str]:
    return [path for path in paths if path not in created and os.path.isfile(path) and not is_cut_off(path)]


def _stamp(path: str) -> list[int]:
    try:
        found = os.stat(path)
    except OSError:
        return []
    return [found.st_size, found.st_mtime_ns]
