"""Copy the exchanged tensors of a model, or their counterparts in a moving average, to one vector and back."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import numpy as np
import torch
from torch import Tensor

from adpsgd_node.checkpoint.models.kept_file import mark_present
from adpsgd_node.model_buffer.base import Vector
from adpsgd_node.trainer.tensors.inventory import ExchangedTensor

Counterparts = Mapping[int, Tensor]
"""The tensors of a moving average, by the `id` of the model's tensor that each follows."""


def flattened(entries: Sequence[ExchangedTensor], instead: Counterparts, starts: Sequence[int], size: int) -> Vector:
    """Return the values of the entries, each from its start on. instead: takes the place of some entries."""
    vector = np.zeros(size, np.float32)
    for entry, start in zip(entries, starts, strict=True):
        tensor = instead.get(id(entry.tensor), entry.current())
        if entry.own and (instead or tensor.shape != entry.spec.shape):
            continue
        part = vector[start : start + tensor.numel()]
        torch.from_numpy(part).copy_(tensor.detach().reshape(-1))
        if entry.own:
            mark_present(part)
    return vector


def fill(entries: Sequence[ExchangedTensor], targets: Counterparts, starts: Sequence[int], vector: Vector) -> None:
    """Set the tensors of a moving average to their parts of a vector."""
    with torch.inference_mode():  # in which the script may have made its tensors
        for entry, start in zip(entries, starts, strict=True):
            if (tensor := targets.get(id(entry.tensor))) is not None and not entry.own:
                tensor.data.copy_(torch.from_numpy(vector[start : start + tensor.numel()]).view(tensor.shape))
