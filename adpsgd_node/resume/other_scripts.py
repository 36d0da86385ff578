"""Learn from the snapshots of the run's other nodes what the files in a shared working folder hold.

A script that has replayed its first epochs has the best score of a late model. With that score, it would replace a
better model that another node's script has saved under the same name. So it takes the score that goes with the file.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterable
from pathlib import Path

from adpsgd_node.resume import best_files
from adpsgd_node.resume.files.model_files import series_of
from adpsgd_node.resume.snapshot import Snapshot, read_snapshot


def snapshots_with_best(folders: Iterable[Path]) -> list[Snapshot]:
    """Return the snapshots in these `SCRIPT_FOLDER`s that have a best model's file; the furthest comes first."""
    found = []
    for folder in folders:
        with contextlib.suppress(OSError, ValueError):  # a node reports its own damaged files
            if (snapshot := read_snapshot(folder)) is not None and best_files.paths_of(snapshot):
                found.append(snapshot)
    return sorted(found, key=lambda snapshot: -snapshot.progress)


def routine_series(snapshot: Snapshot) -> set[str]:
    """Return the `series_of` the files that a script with a best model has saved without a better score."""
    if not (best := best_files.paths_of(snapshot)):
        return set()
    return set(map(series_of, snapshot.stamps)) - set(map(series_of, best))


def describes_files(snapshot: Snapshot, written: Collection[str]) -> bool:
    """Return whether the scores of a snapshot are those of the present content of files that this script writes."""
    paths = best_files.paths_of(snapshot)
    is_whole = not any(value.lost for value in snapshot.values if value.is_of_best)
    return is_whole and all(path in written and best_files.is_unchanged(snapshot, path) for path in paths)
