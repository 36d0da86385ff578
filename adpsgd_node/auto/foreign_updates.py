"""Refuse a script that trains without an optimizer of torch, within its first steps."""

from __future__ import annotations

import weakref
from collections import deque
from typing import Any

import torch
from torch import nn

from adpsgd_node.errors import ConfigError
from adpsgd_node.trainer.tensors.sharded import local_part

CHANGES = 3
"""Number of parameter changes that count as training. A script may make one or two to initialize or prune its model."""
WATCHED_PARAMETERS = 4
"""Most parameters that `ForeignUpdates` compares."""
WATCHED_ELEMENTS = 4096
"""Number of elements at the beginning of each watched parameter that are compared."""


class ForeignUpdates:
    """Notices training without an optimizer of torch: by one of fastai or Keras, or by `p -= lr * p.grad`.

    No hook sees such steps. They show only in that parameters change between backward passes. So until the script has
    joined, a few parameters are compared from one backward pass to the next.
    """

    def __init__(self) -> None:
        self._watched: list[tuple[weakref.ref[torch.Tensor], torch.Tensor]] = []
        """Parameters of the latest backward pass, each with its first values at that time."""
        self._changes = 0

    def after_backward(self, losses: Any) -> None:
        """Raise `ConfigError` if the watched parameters have changed `CHANGES` times.

        losses: the first argument of `torch.autograd.backward`.
        """
        present = ((reference(), values) for reference, values in self._watched)
        self._changes += any(one is not None and not _first_values(one).equal(values) for one, values in present)
        if self._changes >= CHANGES:
            raise ConfigError(
                "--auto cannot follow this script: its parameters change between backward passes, but no optimizer of "
                "torch.optim makes a step. Nodes can exchange their models only at the steps of such an optimizer, and "
                "not at those of fastai or Keras, or at an update such as `p -= lr * p.grad`. Train with a subclass "
                "of torch.optim.Optimizer, in a plain loop or with a Trainer of Lightning or Transformers"
            )
        self._watched = [(weakref.ref(one), _first_values(one).clone()) for one in _last_parameters(losses)]


def _last_parameters(losses: Any) -> list[torch.Tensor]:
    """Return the parameters that are nearest to the loss in its autograd graph."""
    queue = deque(getattr(one, "grad_fn", None) for one in (losses if isinstance(losses, list | tuple) else [losses]))
    seen: set[Any] = {None}
    found: list[torch.Tensor] = []
    while queue and len(found) < WATCHED_PARAMETERS:
        if (function := queue.popleft()) not in seen:
            seen.add(function)
            queue.extend(earlier for earlier, _ in function.next_functions)  # type: ignore[union-attr]
            leaf = getattr(function, "variable", None)  # of `AccumulateGrad`
            if isinstance(leaf, nn.Parameter) and leaf.layout is torch.strided:
                found.append(leaf)
    return found


def _first_values(parameter: torch.Tensor) -> torch.Tensor:
    """Return a parameter's first values on the CPU, as the script may move the parameter meanwhile."""
    return local_part(parameter).detach().flatten()[:WATCHED_ELEMENTS].cpu()
