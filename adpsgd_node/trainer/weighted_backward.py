"""Give the gradients of a divided step the weight that makes up for the micro-batches which are left out.

A step of `part` of the script's `whole` micro-batches has the weight `whole / part`. If the script divides each loss by
`whole`, the gradient is then the mean of the step's micro-batches. If it adds up its losses, the gradient is as large
as that of a whole step. Either holds before the script clips the gradient, and however it spells its division.

The weight is applied where autograd adds to a parameter's `grad`, and not to the loss. The gradients of activations and
inputs thus stay the script's own, and a backward pass that continues from one of them does not get the weight twice.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import torch
from torch import Tensor
from torch.autograd.graph import GradientEdge, get_gradient_edge

from adpsgd_node.system.patches import Patch
from adpsgd_node.trainer.model.sharded import is_sharded

_weighted: set[Any] = set()
"""The accumulators that have a hook at present. Reentrant checkpointing runs one backward pass inside another, and
both may reach the same parameter."""
_awaited: set[int] = set()
"""The ids of the parameters that had no gradient when the backward pass began, and have got none from autograd."""
UNWEIGHTED: list[str] = []
"""Says why a gradient has missed its weight, until the code that divides the steps has taken note."""


def backward_with(
    weight: float, optimizers: Iterable[Any], backward: Callable[..., None], tensors: Any, *given: Any, **named: Any
) -> None:
    """Call `backward`, which has the arguments of `torch.autograd.backward`, and weight the optimizers' gradients."""
    trained = {
        id(parameter): parameter
        for optimizer in optimizers
        for group in optimizer.param_groups
        for parameter in group["params"]
    }
    # FSDP computes with gathered copies of the parameters, which no optimizer has.
    has_copies = any(map(is_sharded, trained.values()))

    # With several ranks, the all-reduce also sets the gradients of parameters that only another rank has used.
    is_checked = not _weighted and not (torch.distributed.is_available() and torch.distributed.is_initialized())
    if is_checked:
        _awaited.update(key for key, parameter in trained.items() if parameter.grad is None)

    def weigh(key: int, gradients: tuple[Tensor | None, ...]) -> tuple[Tensor | None, ...]:
        if gradients[0] is not None:
            _awaited.discard(key)
        return tuple(None if gradient is None else gradient * weight for gradient in gradients)

    roots = [tensors] if isinstance(tensors, Tensor | GradientEdge) else list(tensors)
    hooks = {
        accumulator: accumulator.register_prehook(functools.partial(weigh, id(accumulator.variable)))
        for accumulator in _accumulators(roots) - _weighted
        if id(accumulator.variable) in trained or (has_copies and isinstance(accumulator.variable, torch.nn.Parameter))
    }
    _weighted.update(hooks)
    try:
        backward(roots, *given, **named)
        if is_checked and any(trained[key].grad is not None for key in _awaited):
            UNWEIGHTED[:] = ["a hook or a function of autograd writes a parameter's gradient itself"]
    finally:
        if is_checked:
            _awaited.clear()
        _weighted.difference_update(hooks)
        for hook in hooks.values():
            hook.remove()


@contextlib.contextmanager
def backward_weight(weight: float, optimizers: Iterable[Any]) -> Iterator[None]:
    """Give a weight to what the backward passes in a `with` block add to the gradients of these optimizers."""
    backward, optimizers = torch.autograd.backward, list(optimizers)

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def weighted(*given: Any, **named: Any) -> None:
        backward_with(weight, optimizers, backward, *given, **named)

    undo = Patch.DIVIDED_STEP.put(torch.autograd, "backward", weighted)
    try:
        yield
    finally:
        undo()


def _accumulators(roots: list[Any]) -> set[Any]:
    """Return the nodes that add to a leaf's `grad`, in autograd's graph below these tensors or edges."""
    # A root without a gradient is left for `backward` to refuse, in its own words.
    edges = [get_gradient_edge(root) if getattr(root, "requires_grad", False) else root for root in roots]
    nodes = [edge.node for edge in edges if isinstance(edge, GradientEdge)]
    seen = set(nodes)
    for node in nodes:
        for below, _ in node.next_functions:
            if below is not None and below not in seen:
                seen.add(below)
                nodes.append(below)
    return {node for node in nodes if type(node).__name__ == "AccumulateGrad"}
