"""Find what output folders hold of runs, even while nodes use the folders, and reset runs."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

from adpsgd_node.checkpoint.from_model import FinishedModel, read_finished
from adpsgd_node.checkpoint.lock import is_locked, lock_file
from adpsgd_node.checkpoint.manifest import MODEL_FILE
from adpsgd_node.checkpoint.run_file import RunRecord, read_run, write_run
from adpsgd_node.checkpoint.store import LOCK_FILE, Checkpoint, Store
from adpsgd_node.core.run_state import RunState
from adpsgd_node.errors import CheckpointError
from adpsgd_node.system.file_sync import sync_folder

CHECKPOINTS = "checkpoints"
EARLIER = "earlier"
"""Folder for moved files, in the output folder and in the checkpoint folder; with a numbered folder for each move."""
KEPT = frozenset({"boot", EARLIER, CHECKPOINTS})
"""Names that stay in place. Checkpoints are moved one by one, because their folder also holds the node's lock."""
MAX_DEPTH = 2
"""How far below the searched folder output folders are found: `runs/<run>/<node>`."""
MAX_FOLDERS = 10_000


@dataclass(frozen=True, slots=True, kw_only=True)
class RunFolder:
    """What the output folder of one node holds of a run."""

    path: Path
    record: RunRecord
    model: FinishedModel | None
    checkpoint: Checkpoint | None
    """The newest one that looks complete."""
    in_use: bool
    """Whether a running node uses the folder."""

    @property
    def samples(self) -> int:
        """Samples of all nodes on which the furthest model or checkpoint in the folder was trained."""
        model = 0 if self.model is None else self.model.run_progress.samples
        return max(model, 0 if self.checkpoint is None else self.checkpoint.manifest.run_samples)


def find_folders(top: Path, on_error: Callable[[CheckpointError], None]) -> Iterator[RunFolder]:
    """Yield the output folders at or below `top`, level by level, each level sorted by path.

    `on_error` is called with an error for each file that cannot be read.
    """
    level = [top]
    seen = 0
    for _ in range(MAX_DEPTH + 1):
        below: list[Path] = []
        for path in level:
            seen += 1
            if seen > MAX_FOLDERS:
                raise CheckpointError(
                    f"{top} contains more than {MAX_FOLDERS} folders, too many to search for runs: pass the folder of "
                    "a single run instead"
                )
            found = _read(path, on_error)
            if found is not None:
                yield found
            elif path.is_dir():
                below += sorted(child for child in path.iterdir() if child.is_dir() and not child.is_symlink())
        level = below


def reset_run(folder: RunFolder, generation: int) -> Path | None:
    """Move a run's files aside, so that the run starts over with this generation. Returns their new folder, if any.

    Raises `CheckpointError` if a running node uses the folder, or `OSError`.
    """
    checkpoints = folder.path / CHECKPOINTS
    checkpoints.mkdir(exist_ok=True)
    lock = lock_file(checkpoints / LOCK_FILE)
    if lock is None:
        raise CheckpointError(f"a running node uses {folder.path}: stop this node, and run the command again")
    with contextlib.closing(lock):
        aside = move_aside(folder.path, checkpoints)
        write_run(folder.path, RunRecord(run_id=folder.record.run_id, state=RunState(generation=generation)))
    return aside


def move_aside(output: Path, checkpoints: Path) -> Path | None:
    """Move a run's model, checkpoints and other files aside. Returns their new folder; None if there were none.

    Nothing is deleted. Raises `OSError`; files moved before the error stay moved, and another call moves the others.
    """
    results = [
        path for path in _listed(output) if path.name not in KEPT and path.name[0] != "." and path != checkpoints
    ]
    numbered = [path for path in _listed(checkpoints) if path.name.isdecimal()]
    if not results and not numbered:
        return None
    number = f"{1 + max(map(int, _numbers(output) + _numbers(checkpoints)), default=0):06}"
    target = output / EARLIER / number
    for path in results:
        _move(path, target)
    for path in numbered:
        _move(path, checkpoints / EARLIER / number)
    return target if results else checkpoints / EARLIER / number


def _move(path: Path, folder: Path) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    path.rename(folder / path.name)
    sync_folder(folder)


def _listed(folder: Path) -> list[Path]:
    return sorted(folder.iterdir()) if folder.is_dir() else []


def _numbers(folder: Path) -> list[str]:
    """Return the names of the folders to which earlier calls have moved files."""
    return [path.name for path in _listed(folder / EARLIER) if path.name.isdecimal()]


def _read(path: Path, on_error: Callable[[CheckpointError], None]) -> RunFolder | None:
    """Return what a folder holds of a run; None if it is not the output folder of a node."""
    try:
        record = read_run(path)
    except CheckpointError as error:
        on_error(error)
        record = None
    model = read_finished(path / MODEL_FILE)
    store = Store(path / CHECKPOINTS, keep=1)
    run_id = record.run_id if record else model.run_id if model else store.newest_run()
    if run_id is None:
        return None
    checkpoint = next(store.usable(run_id, on_error), None)
    return RunFolder(
        path=path,
        record=record or RunRecord(run_id=run_id),
        model=model if model is not None and model.run_id == run_id else None,
        checkpoint=checkpoint,
        in_use=is_locked(store.folder / LOCK_FILE),
    )
