"""Rename the damaged model files in an output folder, so that a node treats them as missing ones.

A node calls this once, as it starts: the check reads every byte, which is too slow for each later look at a model. A
damaged file is not deleted, as a part of it may be all that is left of a model.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Collection, Iterator
from pathlib import Path

from adpsgd_node.checkpoint.disk import read_small
from adpsgd_node.checkpoint.manifest import MODEL_FILE
from adpsgd_node.checkpoint.models.best_file import BEST_FILE, PEER_BEST_FILE
from adpsgd_node.checkpoint.models.model_checksum import verify_model_file
from adpsgd_node.checkpoint.models.stored_model import PRETRAINED_FILES, index_path, is_index, read_index
from adpsgd_node.errors import CheckpointError, TrainerError

DAMAGED_SUFFIX = ".damaged"
MAX_CONFIG_BYTES = 16 << 20


def set_damaged_aside(output: Path, pretrained: Collection[str]) -> list[Path]:
    """Rename the damaged files of the final model and of the best ones. Returns their former paths.

    pretrained: those of `PRETRAINED_FILES` that belong to the final model. The others may be the user's own.

    Raises `CheckpointError` if a file cannot be read or renamed.
    """
    damaged = []
    for path in _model_files(output, pretrained):
        try:
            if path.is_file() and _is_damaged(path):
                path.replace(path.with_name(path.name + DAMAGED_SUFFIX))
                damaged.append(path)
        except OSError as error:
            raise CheckpointError(
                f"{path} cannot be read, or is damaged and cannot be renamed ({error.strerror or error}): correct "
                "that, or move the file to another folder, and start this node again"
            ) from None
    return damaged


def sound_pretrained_files(output: Path) -> tuple[str, ...]:
    """Return those of `PRETRAINED_FILES` that a folder has, and that are not damaged."""
    sound = []
    for name in PRETRAINED_FILES:
        with contextlib.suppress(OSError):  # most models have no such file
            if not _is_damaged(output / name) and (name != "config.json" or is_config_of_transformers(output / name)):
                sound.append(name)
    return tuple(sound)


def is_config_of_transformers(path: Path) -> bool:
    """Return whether a `config.json` describes a model. Many projects have a file of that name for other settings."""
    try:
        return b'"transformers_version"' in read_small(path, MAX_CONFIG_BYTES)
    except (OSError, CheckpointError):
        return False


def _model_files(output: Path, pretrained: Collection[str]) -> Iterator[Path]:
    index = index_path(output / MODEL_FILE)
    yield index
    with contextlib.suppress(TrainerError):  # the model is a single file
        yield from (output / name for name in sorted(set(read_index(index).files.values())))
    yield from (output / name for name in (MODEL_FILE, BEST_FILE, PEER_BEST_FILE))
    yield from (output / name for name in PRETRAINED_FILES if name in pretrained)


def _is_damaged(path: Path) -> bool:
    """Raises `OSError` if the file cannot be read, which says nothing about its content."""
    try:
        if is_index(path):
            read_index(path)
        elif path.suffix == ".json":
            json.loads(read_small(path, MAX_CONFIG_BYTES))
        else:
            verify_model_file(path)
    except (TrainerError, CheckpointError, ValueError, RecursionError) as error:
        if isinstance(error.__cause__, OSError):
            raise error.__cause__ from None
        return True
    return False
