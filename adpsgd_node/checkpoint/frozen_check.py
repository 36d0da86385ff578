"""Verify the files with a model's frozen tensors against the digests that checkpoints have recorded for them.

The trainer writes such a file once, to its folder beside the checkpoints, and each checkpoint gets a hard link to it.
So all checkpoints of one start of a script usually share the file, and any damage to it.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Sequence
from pathlib import Path

from adpsgd_node.checkpoint import disk
from adpsgd_node.checkpoint.frozen_file import REST_FILE, MAX_REST_FILE_BYTES, FrozenTensors
from adpsgd_node.checkpoint.manifest import LIST_FILE, MANIFEST_FILE, MAX_MANIFEST_BYTES, decode_manifest
from adpsgd_node.checkpoint.store import Checkpoint, Store
from adpsgd_node.errors import CheckpointError


def verify_frozen(paths: Iterable[Path]) -> None:
    """Raise `CheckpointError` naming the first damaged file. A file that no checkpoint lists yet cannot be checked."""
    for path in paths:
        if damage := _damage(path, _checkpoints_beside(path)):
            raise CheckpointError(f"{damage}; restart this node, so that its script saves the frozen parameters again")


def intact_frozen(paths: Sequence[Path]) -> tuple[list[Path], str]:
    """Return the files to load instead of `paths`, which are in one folder, and what is damaged; empty: nothing.

    If a file is damaged, the files of the newest checkpoint of the same run and model that are all intact take the
    place of `paths`. Without such a checkpoint, only the damaged files are left out.
    """
    checkpoints = _checkpoints_beside(paths[0]) if paths else []
    damaged = {path: damage for path in paths if (damage := _damage(path, checkpoints))}
    if not damaged:
        return list(paths), ""
    first, why = next(iter(damaged.items()))
    own = next(checkpoint.manifest for checkpoint in checkpoints if _shares(checkpoint, first))
    for checkpoint in checkpoints:
        same_model = (checkpoint.manifest.run_id, checkpoint.manifest.schema) == (own.run_id, own.schema)
        if not same_model or any(_shares(checkpoint, path) for path in damaged):
            continue
        files = _files_of(checkpoint)
        if files and all(path.exists() and not _damage(path, [checkpoint]) for path in files):
            return files, why
    return [path for path in paths if path not in damaged], why


def _checkpoints_beside(path: Path) -> list[Checkpoint]:
    """Return the checkpoints beside the folder of a file, the newest first, without those that cannot be read."""
    found = []
    for folder in Store(path.parent.parent, keep=0).paths():
        with contextlib.suppress(OSError, CheckpointError):  # the daemon has reported it, or has just removed it
            manifest = decode_manifest(disk.read_small(folder / MANIFEST_FILE, MAX_MANIFEST_BYTES))
            found.append(Checkpoint(folder, manifest))
    return found


def _shares(checkpoint: Checkpoint, path: Path) -> bool:
    """Return whether a checkpoint has this very file. The name alone does not tell, as process ids repeat."""
    try:
        return (checkpoint.path / path.name).samefile(path)
    except OSError:
        return False


def _damage(path: Path, checkpoints: Iterable[Checkpoint]) -> str:
    """Return what is wrong with a file; empty if it has its recorded digest, or no checkpoint has recorded one."""
    for checkpoint in checkpoints:
        listed = None
        with contextlib.suppress(CheckpointError):  # another checkpoint may have an intact list
            listed = next((file for file in checkpoint.extra_files() if file.name == path.name), None)
        if listed is None or not _shares(checkpoint, path):
            continue
        try:
            found = disk.digest_of(path)
        except OSError as error:
            return f"{path} cannot be read: {error.strerror or error}"
        return "" if found == listed else f"{path} is damaged: its SHA-256 differs from the one in {LIST_FILE}"
    return ""


def _files_of(checkpoint: Checkpoint) -> list[Path]:
    """Return the files with a checkpoint's frozen tensors; none if it does not say which these are."""
    try:
        rest = checkpoint.decode_extra(REST_FILE, MAX_REST_FILE_BYTES, FrozenTensors.decode)
    except CheckpointError:
        return []
    return [] if rest is None else [checkpoint.path / name for name in rest.files]
