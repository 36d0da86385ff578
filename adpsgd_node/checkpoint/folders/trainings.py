"""Name the folders of a script's trainings, and keep the model of the last one in the node's model file.

The first training has the node's output folder and checkpoint folder. Each later one has a folder inside both:

    model.safetensors               a copy of the model of the last finished training
    training-1/model.safetensors    made when the second training has finished
    training-2/model.safetensors
    checkpoints/training-2/
"""

from __future__ import annotations

import shutil
from pathlib import Path

from adpsgd_node.checkpoint.manifest import MODEL_FILE
from adpsgd_node.checkpoint.models.damaged_models import sound_pretrained_files
from adpsgd_node.checkpoint.models.from_model import read_finished
from adpsgd_node.checkpoint.models.stored_model import files_of, written_path
from adpsgd_node.resume.training_folders import FIRST, later_numbers, name_of, training_folder
from adpsgd_node.system.file_sync import sync_folder, write_atomically


def model_path(output: Path) -> Path:
    """Return the path of the final model of the training that has this output folder."""
    moved = output / name_of(FIRST)
    return (moved if moved.is_dir() else output) / MODEL_FILE


def show_last_model(output: Path) -> None:
    """Make the node's model file that of the last finished training. Raises `OSError` or `TrainerError`.

    A file that the script has saved under this name stays. An interrupted call loses nothing, and can be repeated.
    """
    folders = (training_folder(output, number) for number in reversed(later_numbers(output)))
    last = next((folder for folder in folders if read_finished(folder / MODEL_FILE)), None)
    if last is None:
        return
    shown = _model_files(output)
    if model_path(output).parent == output:
        draft = output / f".{name_of(FIRST)}"
        draft.mkdir(exist_ok=True)
        for path in shown:
            _copy(path, draft)
        draft.rename(output / name_of(FIRST))
        sync_folder(output)
    if not shown and written_path(output / MODEL_FILE) is not None:
        return
    wanted = _model_files(last)
    for path in wanted:
        _copy(path, output)
    for path in shown:
        if path.name not in {one.name for one in wanted}:
            path.unlink()


def _model_files(folder: Path) -> list[Path]:
    """Return the files of a model that a node has written, with an index last; empty if there is no such model."""
    if (model := read_finished(folder / MODEL_FILE)) is None:
        return []
    pretrained = [folder / name for name in sound_pretrained_files(folder)]
    return list(dict.fromkeys((*pretrained, *files_of(model.path), model.path)))


def _copy(source: Path, folder: Path) -> None:
    """Copy a file with its time, unless the folder has that copy."""
    target, found = folder / source.name, source.stat()
    if target.exists() and (target.stat().st_size, target.stat().st_mtime_ns) == (found.st_size, found.st_mtime_ns):
        return
    with source.open("rb") as original, write_atomically(target) as copy:
        shutil.copyfileobj(original, copy)
    shutil.copystat(source, target)
