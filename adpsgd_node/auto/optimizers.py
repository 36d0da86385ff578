"""Keep track of the optimizers that a script creates, and of the parameters that each is meant to train."""

from __future__ import annotations

import weakref
from collections.abc import Sequence
from typing import Any

import torch
from torch.optim import Optimizer

_created: weakref.WeakKeyDictionary[Optimizer, list[weakref.ref[torch.Tensor]]] = weakref.WeakKeyDictionary()
"""The script's optimizers in the order of their creation, each with the parameters that required a gradient then."""


def note_created(optimizer: Optimizer) -> None:
    """Record an optimizer that the script has just created."""
    _created[optimizer] = [weakref.ref(one) for one in parameters_of(optimizer) if one.requires_grad]


def live_optimizers() -> list[Optimizer]:
    """Return the optimizers that the script has created and still has, the oldest first."""
    return list(_created)


def stepping(optimizers: Sequence[Optimizer]) -> list[Optimizer]:
    """Return the optimizers whose steps count. Of one that wraps another, that is the inner if both have all groups."""
    left_out: list[Optimizer] = []
    for outer in optimizers:
        wrapped = (one for one in vars(outer).values() if any(one is other for other in optimizers))
        left_out += (outer if inner.param_groups is outer.param_groups else inner for inner in wrapped)
    return [one for one in optimizers if all(one is not other for other in left_out)]


def parameters_of(optimizer: Any) -> list[torch.Tensor]:
    """Return the parameters in all groups of an optimizer."""
    return [one for group in optimizer.param_groups for one in group["params"]]


def frozen_for_now(optimizer: Optimizer) -> list[torch.Tensor]:
    """Return the parameters that an optimizer is meant to train, although they are frozen at the moment.

    A GAN freezes its critic during the generator's backward pass, so what counts is whether a parameter required a
    gradient when its optimizer was created. A LoRA base was frozen before that, and is not returned.

    Some GANs keep all their networks frozen, except during each network's own step. So an optimizer that has never had
    a parameter to train is taken to train all its parameters.
    """
    parameters = parameters_of(optimizer)
    at_creation = {id(reference()) for reference in _created.get(optimizer, ())}
    if not at_creation and not any(one.requires_grad for one in parameters):
        return [one for one in parameters if one.is_floating_point()]
    return [one for one in parameters if id(one) in at_creation and not one.requires_grad]
