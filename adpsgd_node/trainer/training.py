"""What a script has passed to `join`: what it trains, and how its steps are counted."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn

from adpsgd_node.trainer.model.copies import WeightCopies
from adpsgd_node.trainer.model.guard import ModelGuard


@dataclass(frozen=True, slots=True, kw_only=True)
class Training:
    """The model, its optimizers and the batches."""

    model: nn.Module
    optimizers: list[torch.optim.Optimizer]
    batch_size: int
    """Samples in one step of this node, over all its ranks; 1 if the script has not given it."""
    dataset_size: int | None
    guard: ModelGuard
    """Detects changes to the model and the optimizers since `join`."""
    copies: WeightCopies
    counted_index: int | None = None
    """Index of the only optimizer whose steps count; None: all count."""
    scale_lr: bool = False
    """Whether each step multiplies the learning rate by a factor for the number of nodes."""
    adascale: bool | None = None
    """Whether the script asks for the gain; None: the node's options decide."""
    batch_size_given: bool = False
    schedulers: list[Any] | None = None
    """The learning-rate schedulers that the script has named; None: they are searched for."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Restored:
    """What was resumed before the script's first step."""

    by_script: bool = False
    """Whether an optimizer had made steps before `join`, as after the script has loaded a checkpoint of its own."""
    rates: Sequence[Sequence[Any]] = ()
    """The learning rates of each optimizer before the node's checkpoint has replaced them; empty: it has not."""
    objects: Sequence[Any] = ()
    """The script's objects that the checkpoint has restored with the optimizers."""
    random: Mapping[str, Any] | None = None
    """The states from which the random number generators go on at the first step; None: they get new seeds."""
