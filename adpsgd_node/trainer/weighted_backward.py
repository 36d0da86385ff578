"""Give the backward passes of a divided step the weight that makes up for the micro-batches which are left out.

A step of `part` of the script's `whole` micro-batches has the weight `whole / part`. If the script divides each loss by
`whole`, the gradient is then the mean of the step's micro-batches. If it adds up its losses, the gradient is as large
as that of a whole step. Either holds before the script clips the gradient, and however it spells its division.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from typing import Any

import torch

from adpsgd_node.system.patches import Patch


def backward_with(
    weight: float, backward: Callable[..., None], tensors: Any, grad_tensors: Any = None, *given: Any, **named: Any
) -> None:
    """Call `backward`, which has the arguments of `torch.autograd.backward`, so that gradients get a weight."""
    roots = _listed(tensors)
    seeds = [None] * len(roots) if grad_tensors is None else _listed(grad_tensors)
    pairs = zip(roots, seeds, strict=True)
    weighted = [torch.full_like(root, weight) if seed is None else seed * weight for root, seed in pairs]
    backward(roots, weighted, *given, **named)


@contextlib.contextmanager
def backward_weight(weight: float) -> Iterator[None]:
    """Give a weight to each backward pass in a `with` block."""
    backward = torch.autograd.backward

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def weighted(*given: Any, **named: Any) -> None:
        # Reentrant checkpointing calls it again, with gradients that have the weight.
        patch_again = Patch.DIVIDED_STEP.put(torch.autograd, "backward", backward)
        try:
            backward_with(weight, backward, *given, **named)
        finally:
            patch_again()

    undo = Patch.DIVIDED_STEP.put(torch.autograd, "backward", weighted)
    try:
        yield
    finally:
        undo()


def _listed(tensors: Any) -> list[Any]:
    return [tensors] if isinstance(tensors, torch.Tensor) else list(tensors)
