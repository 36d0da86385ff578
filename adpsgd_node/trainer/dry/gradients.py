"""Give a script the gradients that it looks for after a backward pass which has not run.

The parameters get the gradients of the last real step, as *stand-ins*, which are removed before a real one. Any other
leaf of the graph, such as the input of an adversarial attack, gets its true gradient if the script reads it.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Collection, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from adpsgd_node.trainer.dry.calls import Repeated, compute_again
from adpsgd_node.trainer.dry.deferred import Deferred, resolved
from adpsgd_node.trainer.dry.structures import tensors_in

Grad = Callable[..., tuple[Any, ...]]
"""torch's own `autograd.grad`."""


class StandIns:
    """The gradients that the parameters of some optimizers show in dry steps."""

    def __init__(self, optimizers: Sequence[Optimizer]) -> None:
        self._optimizers = optimizers
        self._kept: dict[int, list[tuple[Tensor, Tensor]]] = {}
        """The parameters and gradients of each optimizer's last real step, by the optimizer's `id`."""
        self._given: list[list[Tensor]] = []
        """The parameters that have got a stand-in since the last real step."""

    def keep(self, optimizer: Optimizer) -> None:
        """Keep the gradients of a step that has just ended. That copies nothing."""
        self._kept[id(optimizer)] = [
            (parameter, gradient)
            for group in optimizer.param_groups
            for parameter in group["params"]
            if (gradient := parameter.grad) is not None
        ]

    def give(self) -> None:
        """Give each parameter that has no gradient its stand-in."""
        given = []
        for optimizer in self._optimizers:
            if not (pairs := self._kept.get(id(optimizer))):
                trained = (one for group in optimizer.param_groups for one in group["params"] if one.requires_grad)
                pairs = self._kept[id(optimizer)] = [(one, torch.zeros_like(one)) for one in trained]
            for parameter, gradient in pairs:
                if parameter.grad is None and parameter.requires_grad:
                    parameter.grad = gradient
                    given.append(parameter)
        if given and all(len(given) != len(earlier) or given[0] is not earlier[0] for earlier in self._given):
            self._given.append(given)

    def remove(self) -> None:
        """Take the stand-ins from the parameters, with whatever the script has made of them."""
        while self._given:
            for parameter in self._given.pop():
                parameter.grad = None

    def free(self) -> None:
        self.remove()
        self._kept.clear()


def true_gradients(
    grad: Grad, repeated: Sequence[Repeated], outputs: Any, inputs: Any, grad_outputs: Any = None, **options: Any
) -> tuple[Any, ...]:
    """Do what `autograd.grad` does, also through the calls that were repeated. These are computed as far as needed."""
    roots = _listed(resolved(outputs))
    seeds = [None] * len(roots) if grad_outputs is None else _listed(resolved(grad_outputs))
    options["retain_graph"] = True
    through = options | {"allow_unused": True, "materialize_grads": False}
    for call, leaves in reversed(repeated):
        found = grad(roots, list(leaves.values()), seeds, **through) if leaves else ()
        if reached := [(place, seed) for place, seed in zip(leaves, found, strict=True) if seed is not None]:
            computed = compute_again(call)
            roots = [*roots, *(computed[place] for place, _ in reached)]
            seeds = [*seeds, *(seed for _, seed in reached)]
    return grad(roots, resolved(inputs), seeds, **options)


def other_leaves(tensors: Any, repeated: Sequence[Repeated], trained: Collection[int] | None) -> list[Tensor]:
    """Return the leaves that a backward pass from these tensors may give a gradient, apart from parameters.

    trained: if given, the parameters whose `id` is not among these count as well.
    """
    own = {id(leaf) for _, leaves in repeated for leaf in leaves.values()}
    arguments = (tensor for call, _ in repeated for tensor in tensors_in((call.given, call.named)))
    starts = [one for one in (*_listed(tensors), *arguments) if type(one) is not Deferred and one.requires_grad]
    found = {id(one): one for one in starts if one.grad_fn is None}
    nodes = [one.grad_fn for one in starts if one.grad_fn is not None]
    seen = set(nodes)
    for node in nodes:
        if (leaf := getattr(node, "variable", None)) is not None:
            found[id(leaf)] = leaf
        following = {one for one, _ in node.next_functions if one is not None} - seen
        seen |= following
        nodes += following
    return [
        leaf
        for key, leaf in found.items()
        if key not in own and (not isinstance(leaf, nn.Parameter) or (trained is not None and key not in trained))
    ]


class LeafGradients:
    """The gradients of the leaves that `other_leaves` has found in the present iteration."""

    def __init__(self) -> None:
        self._deferred: list[tuple[Tensor, Deferred]] = []

    def give(self, leaves: Sequence[Tensor], compute: Callable[[], Sequence[Tensor | None]]) -> None:
        """Add the gradients that `compute` returns to the leaves. A first gradient is computed only if it is used."""
        compute = functools.cache(compute)

        def gradient_of(place: int) -> Tensor:
            gradient = compute()[place]
            return torch.zeros_like(leaves[place]) if gradient is None else gradient

        for place, leaf in enumerate(leaves):
            if leaf.grad is None and not isinstance(leaf, nn.Parameter):
                produce = functools.partial(gradient_of, place)
                leaf.grad = deferred = Deferred(leaf, produce, is_repeated=False, requires_grad=False)
                self._deferred.append((leaf, deferred))
            elif (gradient := compute()[place]) is not None:
                leaf.grad = gradient if leaf.grad is None else leaf.grad + gradient

    def free(self) -> None:
        """Drop the deferred gradients. Each refers to the graph that holds its leaf, so it would never be freed."""
        while self._deferred:
            leaf, deferred = self._deferred.pop()
            if leaf.grad is deferred:
                leaf.grad = None


def _listed(value: Any) -> list[Any]:
    return [value] if isinstance(value, Tensor) else list(value)
