"""Write the final model of a run, with every tensor of its `state_dict`, in one file or in several with an index.

A model of Transformers or PEFT also gets the files that `from_pretrained` needs, by its own `save_pretrained`.
"""

from __future__ import annotations

import json
import sys
import tempfile
import warnings
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import numpy as np
from torch import nn

from adpsgd_node.checkpoint.best_file import copy_best
from adpsgd_node.checkpoint.frozen_file import FrozenTensors
from adpsgd_node.checkpoint.manifest import MODEL_FILE
from adpsgd_node.checkpoint.model_draft import write_tensors
from adpsgd_node.checkpoint.model_file import final_model_metadata
from adpsgd_node.checkpoint.shards import index_path
from adpsgd_node.checkpoint.stored_model import path_without_overwrite
from adpsgd_node.checkpoint.whole_model import WholeModel
from adpsgd_node.errors import TrainerError
from adpsgd_node.model_buffer import StagedModelBuffer
from adpsgd_node.trainer.device.reader import host_parts
from adpsgd_node.trainer.model.frozen_saver import distinct_tensors, entries_of
from adpsgd_node.trainer.model.inventory import dtype_name
from adpsgd_node.trainer.model.readable import dtype_problem
from adpsgd_node.trainer.unchanged_script import reworded
from adpsgd_node.wire.trainer import Agreed, Attached


def is_model_of(folder: Path, path: Path | None) -> bool:
    """Return whether `path`, which was returned by this module, is the model that `from_pretrained(folder)` loads."""
    return path in (folder / MODEL_FILE, index_path(folder / MODEL_FILE))


def write_state_dict(path: Path, model: nn.Module, metadata: Mapping[str, str], max_shard_bytes: int = 0) -> Path:
    """Write the tensors of a model's `state_dict`, tied ones once; return the path to open. Raises `TrainerError`."""
    tensors, aliases = distinct_tensors(model)
    for name, tensor in list(tensors.items()):
        if why := dtype_problem(tensor.dtype):  # a single such tensor would make the whole file unreadable
            warnings.warn(
                reworded(
                    f"{name} is missing from the model file: after join() its dtype changed to "
                    f"{dtype_name(tensor.dtype)}, which {why}"
                ),
                RuntimeWarning,
                stacklevel=3,
            )
            del tensors[name]
            aliases = {other: first for other, first in aliases.items() if first != name}
    parts = (part for tensor in tensors.values() for part in host_parts(tensor))
    metadata = {**metadata, "aliases": json.dumps(aliases)}
    return write_tensors(path, entries_of(tensors), parts, metadata, max_shard_bytes)


def save_model(folder: Path, model: nn.Module, attached: Attached, agreed: Agreed) -> Path:
    """Write `model.safetensors` to `folder` with the run's identity and progress; return its path, or the index's.

    An existing model that was trained on more samples is kept; the new model then gets another name, with a warning.
    """
    return write_state_dict(_path(folder, agreed), model, _metadata(attached, agreed), attached.max_shard_bytes)


def save_model_buffer(
    folder: Path, model_buffer: StagedModelBuffer, frozen: FrozenTensors, attached: Attached, agreed: Agreed
) -> Path:
    """Write the same file from the model buffer, chunk by chunk; `frozen` describes the tensors that it does not have.

    Raises `TrainerError` if the disk refuses it.
    """
    path, metadata = _path(folder, agreed), _metadata(attached, agreed)
    scratch, rest = np.empty(model_buffer.longest, np.float32), frozen.with_run_steps(agreed.steps_total)
    try:
        if agreed.best:
            return copy_best(Path(agreed.best), path, metadata, attached.max_shard_bytes)
        state_folder = Path(attached.state_folder)
        whole = WholeModel(path, model_buffer.layout, rest, state_folder, metadata, attached.max_shard_bytes)
        try:
            for chunk, (start, _) in enumerate(model_buffer.layout.chunks):
                whole.put(start, model_buffer.whole_view(chunk, scratch))
            return whole.commit()
        except BaseException:
            whole.abandon()
            raise
    except OSError as error:
        raise TrainerError(f"cannot write the trained model to {path}: {error.strerror}") from error


def _metadata(attached: Attached, agreed: Agreed) -> dict[str, str]:
    """Return the run's identity and progress, as the file has them."""
    return final_model_metadata(attached.run_id, attached.schema, attached.node, agreed)


def _path(folder: Path, agreed: Agreed) -> Path:
    """Return where to write the model; warn if a file with more training keeps its name."""
    path = path_without_overwrite(folder / MODEL_FILE, agreed.samples_total)
    if path.name != MODEL_FILE:
        warnings.warn(
            f"the trained model of this run is in {path}. The older file {folder / MODEL_FILE} was kept, because its "
            f"model was trained on more samples than the {agreed.samples_total} of this run",
            RuntimeWarning,
            stacklevel=2,
        )
    return path


def write_pretrained_files(model: nn.Module, folder: Path) -> None:
    """Write the configuration of a Transformers model to the folder of its weights; do nothing for other models.

    PEFT adapters are also written to files of their own. A failure only causes a warning, as the weights are written.
    """
    library = sys.modules.get("transformers")
    if library is None:
        return
    plain: Any = getattr(model, "_orig_mod", model)  # without the wrapper of torch.compile
    adapted = bool(getattr(plain, "peft_config", None))
    if not adapted and not isinstance(plain, library.PreTrainedModel):
        return
    weights: dict[str, Any] = {} if adapted else {"state_dict": {}}  # empty, as the model's weights are written already
    try:
        with tempfile.TemporaryDirectory(dir=folder, prefix=".pretrained-") as aside:
            with _no_bars(library):
                plain.save_pretrained(aside, **weights)
            for path in sorted(Path(aside).iterdir()):
                # PEFT also writes a model card, which must not replace the README of a project.
                if path.name != MODEL_FILE and not (path.name == "README.md" and (folder / path.name).exists()):
                    path.replace(folder / path.name)
    except Exception as error:  # a model's own method may raise anything
        warnings.warn(
            f"the trained model's weights are in {folder}, but not the config.json that from_pretrained() needs: "
            f"save_pretrained() failed with {error!r}. Call model.config.save_pretrained() with this folder",
            RuntimeWarning,
            stacklevel=2,
        )


@contextmanager
def _no_bars(library: Any) -> Iterator[None]:
    """Hide the progress bar of Transformers while the block runs, as no weights are written."""
    logging = library.utils.logging
    shown = logging.is_progress_bar_enabled()
    logging.disable_progress_bar()
    try:
        yield
    finally:
        if shown:
            logging.enable_progress_bar()
