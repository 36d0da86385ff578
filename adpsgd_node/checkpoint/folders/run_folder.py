"""Find what output folders hold of runs, even while nodes use the folders, and reset runs."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path

from adpsgd_node.checkpoint.folders.lease import Claim, is_held, is_reserved
from adpsgd_node.checkpoint.folders.trainings import model_path
from adpsgd_node.checkpoint.manifest import MODEL_FILE
from adpsgd_node.checkpoint.models.damaged_models import DAMAGED_SUFFIX, is_config_of_transformers
from adpsgd_node.checkpoint.models.from_model import FinishedModel, read_finished
from adpsgd_node.checkpoint.models.stored_model import index_path
from adpsgd_node.checkpoint.run_file import RUN_FILE, RunRecord, read_run, write_run
from adpsgd_node.checkpoint.store import Checkpoint, Store
from adpsgd_node.core.run.run_state import RunState
from adpsgd_node.errors import CheckpointError
from adpsgd_node.ids import RunId
from adpsgd_node.resume import training_folders
from adpsgd_node.resume.files.journal import put_all_back
from adpsgd_node.resume.files.written_files import SCRIPT_FOLDER
from adpsgd_node.resume.training_folders import later_numbers, script_folders, training_folder
from adpsgd_node.system.file_sync import sync_folder

CHECKPOINTS = "checkpoints"
EARLIER = "earlier"
"""Folder for moved files, in the output folder and in the checkpoint folder; with a numbered folder for each move."""
_RESULTS = re.compile(
    r"(model(-\d+-samples)?|best(-of-peer)?|export-\d+-samples)((-[0-9a-f]{16})?-\d{5,}-of-\d{5,})?\.safetensors(\.index\.json)?"
    r"|(run|experiment)\.json|node\.log(\.\d+)?|tensorboard|history\.jsonl|result\.json"
    r"|adapter_config\.json|adapter_model\.safetensors|generation_config\.json"
)
"""What a node and the example tasks write to the output folder, which may hold the user's own files, too."""
MAX_DEPTH = 2
"""How far below the searched folder output folders are found: `runs/<run>/<node>`."""
MAX_FOLDERS = 10_000


@dataclass(frozen=True, slots=True, kw_only=True)
class RunFolder:
    """What the output folder of one node holds of a run."""

    path: Path
    checkpoints: Path
    """Folder of the checkpoints."""
    record: RunRecord
    model: FinishedModel | None
    checkpoint: Checkpoint | None
    """The newest one that looks complete."""
    in_use: bool
    """Whether a running node seems to use the folder: its lease has not expired."""

    @property
    def samples(self) -> int:
        """Samples of all nodes on which the furthest model or checkpoint in the folder was trained."""
        model = 0 if self.model is None else self.model.run_progress.samples
        return max(model, 0 if self.checkpoint is None else self.checkpoint.manifest.run_samples)

    @property
    def is_finished(self) -> bool:
        """Whether the run has reached its end."""
        has_final_model = self.model is not None and self.model.run_progress.samples >= self.samples
        return (self.record.state.finished or has_final_model) and self.record.open_revision is None


def leased_folders(output: Path, checkpoints: Path | None) -> list[Path]:
    """Return the folders whose leases a node holds, that of its checkpoints first.

    Other machines may not see a node's `--checkpoints`, so the output folder always has a lease in the usual place.
    """
    usual = output / CHECKPOINTS
    return [usual] if checkpoints is None or checkpoints.resolve() == usual.resolve() else [checkpoints, usual]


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
            found = read_folder(path, on_error)
            if found is not None:
                yield found
            elif path.is_dir():
                below += sorted(child for child in path.iterdir() if child.is_dir() and not child.is_symlink())
        level = below


def reset_run(folder: RunFolder, generation: int, warn: Callable[[str], None]) -> Path | None:
    """Move a run's files aside, so that the run starts over with this generation. Returns their new folder, if any.

    warn: is called for each file of a killed script that cannot simply be put back.

    Raises `CheckpointError` if a running node uses the folder, or `OSError`.
    """
    checkpoints = folder.checkpoints
    with contextlib.ExitStack() as leases:
        for path in leased_folders(folder.path, checkpoints):
            claim = Claim(path)
            if is_reserved(path):  # for the node that this command starts next
                continue
            if (lease := claim.acquire()) is None:
                raise CheckpointError(f"a running node uses {folder.path}: stop this node, and run the command again")
            leases.callback(lease.close)
        for script_folder in script_folders(checkpoints / SCRIPT_FOLDER):
            for problem in put_all_back(script_folder):
                warn(problem)
        aside = move_aside(folder.path, checkpoints)
        old, state = folder.record, RunState(generation=generation)
        write_run(
            folder.path, RunRecord(run_id=old.run_id, state=state, checkpoints=old.checkpoints, output=old.output)
        )
    return aside


def move_aside(output: Path, checkpoints: Path, *, results: bool = True) -> Path | None:
    """Move a run's checkpoints, and with `results` its other files, aside. Returns their new folder, if there are any.

    Checkpoints are moved one by one, because their folder also holds the node's lease. Nothing is deleted. Raises
    `OSError`; files moved before the error stay moved, and another call moves the others.
    """
    files = [path for path in _listed(output) if results and _is_result(path)]
    numbered = [path for path in _listed(checkpoints) if path.name.isdecimal() or _is_training(path)]
    if not files and not numbered:
        return None
    number = f"{1 + max(map(int, _numbers(output) + _numbers(checkpoints)), default=0):06}"
    target = output / EARLIER / number
    for path in files:
        _move(path, target)
    for path in [*numbered, *checkpoints.glob(SCRIPT_FOLDER)]:
        _move(path, checkpoints / EARLIER / number)
    return target if files else checkpoints / EARLIER / number


def _is_result(path: Path) -> bool:
    """Return whether a node has written this file of an output folder."""
    if path.name == "config.json":
        return is_config_of_transformers(path)
    return _is_training(path) or _RESULTS.fullmatch(path.name.removesuffix(DAMAGED_SUFFIX)) is not None


def _is_training(path: Path) -> bool:
    """Return whether a node has made this folder for one of its script's trainings."""
    marks = RUN_FILE, MODEL_FILE, index_path(path / MODEL_FILE).name, SCRIPT_FOLDER, "boot"
    is_named_so = training_folders.NAME.fullmatch(path.name) is not None
    return is_named_so and any((path / name).exists() or any(path.glob("[0-9]*/manifest.json")) for name in marks)


def _move(path: Path, folder: Path) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    path.rename(folder / path.name)
    sync_folder(folder)


def _listed(folder: Path) -> list[Path]:
    return sorted(folder.iterdir()) if folder.is_dir() else []


def _numbers(folder: Path) -> list[str]:
    """Return the names of the folders to which earlier calls have moved files."""
    return [path.name for path in _listed(folder / EARLIER) if path.name.isdecimal()]


def read_folder(
    path: Path, on_error: Callable[[CheckpointError], None], checkpoints: Path | None = None
) -> RunFolder | None:
    """Return what a folder holds of a run; None if it is not the output folder of a node.

    checkpoints: the node's `--checkpoints`; None: as its record says.
    """
    try:
        record = read_run(path)
    except CheckpointError as error:
        on_error(error)
        record = None
    model = read_finished(model_path(path))
    store = Store(checkpoints or checkpoints_of(path, record), keep=1)
    run_id = record.run_id if record else model.run_id if model else store.newest_run()
    if run_id is None:
        return None
    record = record or store.run_record(run_id)
    checkpoint = next(store.usable(run_id, on_error), None)
    return RunFolder(
        path=path,
        checkpoints=store.folder,
        record=record or RunRecord(run_id=run_id),
        model=model if model is not None and model.run_id == run_id else None,
        checkpoint=checkpoint,
        in_use=any(map(is_held, leased_folders(path, store.folder))),
    )


def last_training(folder: RunFolder) -> RunFolder:
    """Return what a folder holds of the last training that has a checkpoint or a model. Most scripts have only one."""
    for number in reversed(later_numbers(folder.path)):
        checkpoints = training_folder(folder.checkpoints, number)
        found = read_folder(training_folder(folder.path, number), lambda _: None, checkpoints)
        if found is not None and (found.checkpoint is not None or found.model is not None):
            return replace(found, in_use=folder.in_use)
    return folder


def record_of(path: Path, run_id: RunId) -> RunRecord | None:
    """Return a run's record in an output folder, or a checkpoint's copy if the folder's is missing or damaged."""
    with contextlib.suppress(CheckpointError):  # the folder's node reports that
        if (record := read_run(path)) is not None:
            return record if record.run_id == run_id else None
    return Store(path / CHECKPOINTS, keep=1).run_record(run_id)


def checkpoints_of(path: Path, record: RunRecord | None) -> Path:
    """Return the folder with the checkpoints that belong to the output folder `path`.

    The record of a copied folder still names the original's `--checkpoints`. On another machine that place may not
    exist, and on the same machine a reset of the copy must leave it alone. A folder that was moved keeps them.
    """
    if record is None or not record.checkpoints or not Path(record.checkpoints).is_dir():
        return path / CHECKPOINTS
    original = Path(record.output or path)
    is_copy = (original / RUN_FILE).exists() and not original.samefile(path)
    return path / CHECKPOINTS if is_copy else Path(record.checkpoints)
