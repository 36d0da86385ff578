"""Give a node's new folder the training of another node's folder, so that the node does not begin untrained."""

from __future__ import annotations

import contextlib
import shutil
import uuid
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from adpsgd_node.checkpoint import disk
from adpsgd_node.checkpoint.experiment_file import read_experiment, write_experiment
from adpsgd_node.checkpoint.folders.run_folder import RunFolder
from adpsgd_node.checkpoint.models.from_model import checkpoint_from_model
from adpsgd_node.checkpoint.run_file import write_run
from adpsgd_node.checkpoint.store import TEMPORARY, Checkpoint, Store
from adpsgd_node.errors import CheckpointError


def copy_training(sources: Sequence[RunFolder], output: Path, checkpoints: Path) -> RunFolder:
    """Copy the newest sound checkpoint of the first source that has one, with its record, and return that source.

    The sources stay unchanged, and their nodes may be running. The caller must hold the lease of `checkpoints`.
    Raises `CheckpointError` if nothing could be copied.
    """
    problems = []
    for source in sources:
        try:
            _copy_newest(source, Store(checkpoints, keep=1))
            write_run(output, replace(source.record, checkpoints="", output=""))
        except (CheckpointError, OSError) as error:
            problems.append(str(error))
            continue
        with contextlib.suppress(CheckpointError, OSError):  # it only tells the user what has changed since
            if (experiment := read_experiment(source.path, source.record.run_id)) is not None:
                write_experiment(output, experiment)
        return source
    raise CheckpointError(problems[0])


def _copy_newest(source: RunFolder, target: Store) -> None:
    """Copy a folder's newest sound checkpoint, or its finished model if that is further. Raises as `_copy`."""
    problems: list[Exception] = []
    for checkpoint in Store(source.checkpoints, keep=1).usable(source.record.run_id, problems.append):
        if source.model is not None and source.model.run_progress > checkpoint.manifest.run_progress:
            break
        try:
            _copy(checkpoint, target)
        except (CheckpointError, OSError) as error:  # it is damaged, or its node has just removed it
            problems.append(error)
        else:
            return
    if source.model is None:
        raise CheckpointError(str(problems[0]) if problems else f"{source.path} has no checkpoint any more")
    checkpoint_from_model(source.model, target)


def _copy(checkpoint: Checkpoint, target: Store) -> None:
    """Add a checkpoint to a store, by hard links where possible. Raises `CheckpointError` or `OSError`."""
    draft = target.folder / f"{TEMPORARY}{uuid.uuid4().hex}"
    try:
        checkpoint.verify()
        shutil.copytree(checkpoint.path, draft, copy_function=lambda old, new: disk.link(Path(old), Path(new)))
        target.publish(draft)
    finally:
        shutil.rmtree(draft, ignore_errors=True)
