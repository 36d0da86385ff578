"""Save the model of this node's best evaluation to a file, and load that of the run's best one at the end."""

from __future__ import annotations

import math
import secrets
import warnings
from collections.abc import Collection
from pathlib import Path

import torch
from safetensors import SafetensorError, safe_open
from torch import nn

from adpsgd_node.checkpoint.best_file import BEST_FILE, describe_best, read_best
from adpsgd_node.errors import TrainerError
from adpsgd_node.ids import RunId
from adpsgd_node.trainer.model.frozen_saver import distinct_tensors
from adpsgd_node.trainer.model.save import write_state_dict
from adpsgd_node.trainer.model.sharded import is_sharded, local_part, own_rows
from adpsgd_node.wire.trainer import Evaluated


class BestModel:
    """Saves the best model of one node; the best score is kept across restarts of the script."""

    def __init__(self, model: nn.Module, folder: Path, run: RunId, node: str, since: int) -> None:
        """since: evaluations at up to this many samples of the run do not count."""
        self._model = model
        self._path = folder / BEST_FILE
        self._run = run
        self._node = node
        found = read_best(self._path, run)
        counts = found is not None and (found.samples > since or not since)
        self._score = found.score if found is not None and counts else -math.inf

    def offer(self, score: float, samples: int) -> Evaluated | None:
        """Save the current model if its score is the best so far; return the message for the daemon, or None.

        score: greater is better; NaN and infinity never count. samples: the run's samples so far.
        """
        if not math.isfinite(score) or score <= self._score:
            return None
        evaluated = Evaluated(score, samples, 1 + secrets.randbits(63))
        metadata = describe_best(self._run, self._node, score, samples, evaluated.key)
        try:
            write_state_dict(self._path, self._model, metadata)
        except TrainerError as error:  # training goes on, and a later evaluation may be better
            warnings.warn(
                f"the model of this evaluation, the best so far, was not saved, and training goes on: {error}",
                RuntimeWarning,
                stacklevel=3,
            )
            return None
        self._score = score
        return evaluated


def take_best(model: nn.Module, path: Path, keep: Collection[str]) -> None:
    """Load the tensors of a model file into the model, except those named in `keep`. Raises `TrainerError`."""
    tensors, _ = distinct_tensors(model)
    try:
        with safe_open(path, "pt") as stored, torch.no_grad():
            taken = tensors.keys() & set(stored.keys()) - set(keep)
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
    except (OSError, SafetensorError, RuntimeError) as error:
        raise TrainerError(
            f"the run is finished, but its best model cannot be read from {path}: {error}. Correct this error, and "
            "run the same command again: this node continues from its newest checkpoint, which has the run's last model"
        ) from None
