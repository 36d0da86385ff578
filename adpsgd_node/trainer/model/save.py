"""Write the script's model to files: the final model of a run, and the model of this node's best evaluation.

The final model has every tensor of `state_dict`, in one safetensors file or in several with an index. A model of
Transformers or PEFT also gets the files that `from_pretrained` needs, from its own `save_pretrained`.

`BestModel` saves the model whenever an evaluation is this node's best so far. At the end of the run, `take_best` loads
the model of the best evaluation of all nodes.
"""

from __future__ import annotations

import json
import math
import secrets
import sys
import tempfile
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import numpy as np
import torch
from safetensors import SafetensorError, safe_open
from torch import nn

from adpsgd_node.checkpoint.manifest import MODEL_FILE
from adpsgd_node.checkpoint.model_file import DTYPES, final_model_metadata
from adpsgd_node.checkpoint.models.best_file import BEST_FILE, copy_best, describe_best, read_best
from adpsgd_node.checkpoint.models.frozen_file import FrozenTensors
from adpsgd_node.checkpoint.models.model_draft import WholeModel, write_tensors
from adpsgd_node.checkpoint.models.stored_model import index_path, path_without_overwrite
from adpsgd_node.core.joining.precision import rounded_alike
from adpsgd_node.errors import TrainerError
from adpsgd_node.ids import RunId
from adpsgd_node.model_buffer import StagedModelBuffer
from adpsgd_node.system.file_sync import sync_path
from adpsgd_node.system.utf8 import utf8_path
from adpsgd_node.trainer.device.reader import host_parts
from adpsgd_node.trainer.model.frozen_saver import entries_of
from adpsgd_node.trainer.model.precision import take_samples
from adpsgd_node.trainer.model.state_tensors import StateTensors
from adpsgd_node.trainer.reporting.unchanged_script import reworded
from adpsgd_node.trainer.reporting.warning import warn
from adpsgd_node.trainer.tensors.inventory import dtype_name, dtype_problem
from adpsgd_node.trainer.tensors.pruning import MASK, ORIGINAL, other_name
from adpsgd_node.trainer.tensors.sharded import is_sharded, local_part, own_rows
from adpsgd_node.wire.trainer import Agreed, Attached, Evaluated


def is_model_of(folder: Path, path: Path | None) -> bool:
    """Return whether `path`, as `save_model` returned it, is the model that `from_pretrained(folder)` loads."""
    return path in (folder / MODEL_FILE, index_path(folder / MODEL_FILE))


def write_state_dict(
    path: Path, model: nn.Module, metadata: Mapping[str, str], max_shard_bytes: int = 0, *, is_final: bool = False
) -> Path:
    """Write the tensors of a model's `state_dict`, tied ones once. Raises `TrainerError`.

    Returns the path to open: that of the file, or of the index if there are several files.

    max_shard_bytes: largest size of one file, without its header; 0 means a single file.
    is_final: whether this is the run's model, which the daemon syncs.
    """
    state = StateTensors(model)
    tensors, aliases = state.distinct()
    for name, tensor in list(tensors.items()):
        if why := dtype_problem(tensor.dtype):  # a single such tensor would make the whole file unreadable
            warn(
                reworded(
                    f"{name} is missing from the model file: after join() its dtype changed to "
                    f"{dtype_name(tensor.dtype)}, which {why}"
                )
            )
            del tensors[name]
            aliases = {other: first for other, first in aliases.items() if first != name}
    parts = (part for tensor in tensors.values() for part in host_parts(tensor))
    metadata = {**state.metadata(), **metadata, "aliases": json.dumps(aliases)}
    return write_tensors(path, entries_of(tensors), parts, metadata, max_shard_bytes, is_synced_later=is_final)


def save_model(folder: Path, model: nn.Module, attached: Attached, agreed: Agreed) -> Path:
    """Write `model.safetensors` to `folder` with the run's identity and progress; return its path, or the index's.

    An existing model that was trained on more samples is kept; the new model then gets another name, with a warning.
    """
    path, metadata = _path(folder, agreed), _metadata(attached, agreed)
    return write_state_dict(path, model, metadata, attached.max_shard_bytes, is_final=True)


def save_model_buffer(
    folder: Path, model_buffer: StagedModelBuffer, frozen: FrozenTensors, attached: Attached, agreed: Agreed
) -> Path:
    """Like `save_model`, but read the model from the model buffer, chunk by chunk.

    This serves a sharded model, of which no rank has all tensors. If the run ends with the model of its best
    evaluation, that file is copied instead. Raises `TrainerError` if the file cannot be written.

    frozen: describes the tensors that are not in the model buffer.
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
    """Return the run's identity and progress, as metadata for the model file."""
    return final_model_metadata(attached.run_id, attached.schema, attached.node, agreed)


def _path(folder: Path, agreed: Agreed) -> Path:
    """Return where to write the model. If `folder` has a model trained on more samples, warn and use another name."""
    path = path_without_overwrite(folder / MODEL_FILE, agreed.samples_total)
    if path.name != MODEL_FILE:
        warn(
            f"the trained model of this run is in {path}. The older file {folder / MODEL_FILE} was kept, because its "
            f"model was trained on more samples than the {agreed.samples_total} of this run"
        )
    return path


def write_pretrained_files(model: nn.Module, folder: Path) -> None:
    """Write the configuration of a Transformers model to the folder of its weights; do nothing for other models.

    PEFT adapters are also written to files of their own. A failure only causes a warning, as the weights are written.
    """
    # The package would import its models for this question, which takes seconds. No such model exists without them.
    models = sys.modules.get("transformers.modeling_utils")
    if models is None:
        return
    plain: Any = getattr(model, "_orig_mod", model)  # without the wrapper of torch.compile
    adapted = bool(getattr(plain, "peft_config", None))
    if not adapted and not isinstance(plain, models.PreTrainedModel):
        return
    weights: dict[str, Any] = {} if adapted else {"state_dict": {}}  # empty, as the model's weights are written already
    try:
        with tempfile.TemporaryDirectory(dir=folder, prefix=".pretrained-") as aside:
            with _no_bars(sys.modules["transformers"]):
                plain.save_pretrained(aside, **weights)
            for path in sorted(Path(aside).iterdir()):
                # PEFT also writes a model card, which must not replace the README of a project.
                if path.name != MODEL_FILE and not (path.name == "README.md" and (folder / path.name).exists()):
                    sync_path(path)  # or else a power cut may leave the file empty
                    path.replace(folder / path.name)
    except Exception as error:  # a model's own method may raise anything
        warn(
            f"the trained model's weights are in {folder}, but not the config.json that from_pretrained() needs: "
            f"save_pretrained() failed with {error!r}. Call model.config.save_pretrained() with this folder"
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


class BestModel:
    """Saves the model of this node's best evaluation. The file has the score, which thus survives a restart."""

    def __init__(self, model: nn.Module, folder: Path, run: RunId, node: str, since: int) -> None:
        """Read the score to beat from this run's file in `folder`, if there is one.

        since: evaluations at up to this many samples of the run do not count, as the run was finished then and has been
            continued. 0 means that all count.
        """
        self._model = model
        self._path = folder / BEST_FILE
        self._run = run
        self._node = node
        found = read_best(self._path, run)
        counts = found is not None and (found.samples > since or not since)
        self._score = found.score if found is not None and counts else -math.inf

    def offer(self, score: float, samples: int) -> Evaluated | None:
        """Save the current model if its score is the best so far.

        Returns the message that tells the daemon of the saved model, or None if nothing was saved.

        score: greater is better; NaN and infinity never count.
        samples: the samples that the run has trained so far.
        """
        if not math.isfinite(score) or score <= self._score:
            return None
        evaluated = Evaluated(score, samples, 1 + secrets.randbits(63))
        metadata = describe_best(self._run, self._node, score, samples, evaluated.key)
        try:
            write_state_dict(self._path, self._model, metadata)
        except TrainerError as error:  # training goes on, and a later evaluation may be better
            warn(f"the model of this evaluation, the best so far, was not saved, and training goes on: {error}")
            return None
        self._score = score
        return evaluated


def take_best(model: nn.Module, path: Path, keep: Collection[str]) -> None:
    """Load the tensors of a model file into the model, except those named in `keep`. Raises `TrainerError`.

    The model also keeps its quantized weights, which no training changes, and what the file has only in another
    precision.
    """
    state = StateTensors(model)
    tensors, _ = state.distinct()
    try:
        with utf8_path(path) as opened, safe_open(opened, "pt") as stored, torch.no_grad():
            names = set(stored.keys())
            cast = {
                name: tensor
                for name, tensor in tensors.items()
                if name in names
                and not is_sharded(tensor)
                and DTYPES.get(stored.get_slice(name).get_dtype()) != dtype_name(tensor.dtype)
            }
            theirs = take_samples(((name, stored.get_tensor(name)) for name in cast), {})
            keep = {*keep, *state.parts, *rounded_alike(take_samples(cast.items(), {}), theirs)}
            taken = tensors.keys() & names - keep
            renamed = {name for name in tensors.keys() - taken - keep if other_name(name) in names}
            for name in taken:  # check all before the first is written
                shape, stored_shape = list(tensors[name].shape), stored.get_slice(name).get_shape()
                if shape != stored_shape:
                    raise TrainerError(
                        f"the run's best model, {path}, cannot be loaded into the model of this script: {name} has "
                        f"shape {stored_shape} in this file, and {shape} in the script. To load it, give {name} its "
                        "former shape in the script. To train the changed model, start the nodes with another --run"
                    )
            for name in taken:
                tensor = tensors[name]
                if is_sharded(tensor):
                    first, last = own_rows(tensor)
                    local_part(tensor).copy_(stored.get_slice(name)[first:last])
                else:
                    tensor.copy_(stored.get_tensor(name))
            for name in renamed:  # the script has pruned it, or has ended that, since the evaluation
                tensors[name].copy_(stored.get_tensor(other_name(name)))
                if name.endswith(ORIGINAL):
                    tensors[other_name(name) + MASK].fill_(1)
                else:
                    tensors[name].mul_(stored.get_tensor(name + MASK).to(tensors[name].device))
    except (OSError, SafetensorError, RuntimeError) as error:
        raise TrainerError(
            f"the run is finished, but its best model cannot be read from {path}: {error}. Correct this error, and "
            "run the same command again: this node continues from its newest checkpoint, which has the run's last model"
        ) from None
