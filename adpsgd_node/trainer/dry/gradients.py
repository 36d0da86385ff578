"""Give a script the gradients that it looks for after a backward pass which has not run.

The parameters get the gradients of the last real step, as *stand-ins*, which are removed before a real one. A
gradient tensor that the script keeps from step to step stays in its place, and only gets their values. Any other leaf
of the graph, such as the input of an adversarial attack, gets its true gradient if the script reads it.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Collection, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from adpsgd_node.trainer.dry import cuda_graphs
from adpsgd_node.trainer.dry.calls import Repeated
from adpsgd_node.trainer.dry.deferred import Deferred, resolved
from adpsgd_node.trainer.dry.graphs import Node, listed

Grad = Callable[..., tuple[Any, ...]]
"""torch's own `autograd.grad`."""


class StandIns:
    """The gradients that the parameters of some optimizers show in dry steps."""

    def __init__(self, optimizers: Sequence[Optimizer]) -> None:
        self.kept: dict[int, list[tuple[Tensor, Tensor]]] = {}
        """The parameters and gradients of each optimizer's last real step, by the optimizer's `id`."""
        self.given: dict[int, tuple[Tensor, Tensor | None]] = {}
        """The parameters that have got a stand-in since the last real step, by their `id`. Each has the script's own
        gradient tensor, if the stand-in was written into one."""
        self._optimizers = optimizers
        self._versions: list[tuple[Tensor, int]] = []
        """One kept gradient of each optimizer, with the count of its changes in place."""
        self._are_copied = False
        """Whether the gradients get overwritten, as by `zero_grad(set_to_none=False)` or by a CUDA graph."""
        self._are_on_host = False

    def keep(self, optimizer: Optimizer) -> None:
        """Keep the gradients of a real step. For most scripts, that copies nothing."""
        pairs = [
            (parameter, gradient)
            for group in optimizer.param_groups
            for parameter in group["params"]
            if (gradient := parameter.grad) is not None
        ]
        if pairs and not self._are_copied:
            first = pairs[0][1]
            self._are_copied = cuda_graphs.has_cuda_graphs(first.device)
            self._versions = [*self._versions[-len(self._optimizers) :], (first, first._version)]
        if self._are_copied:
            pairs, self._versions = [(parameter, gradient.clone()) for parameter, gradient in pairs], []
        self.kept[id(optimizer)] = pairs

    def give(self) -> None:
        """Give the parameters their stand-ins."""
        self._check_versions()
        for optimizer in self._optimizers:
            if not (pairs := self.kept.get(id(optimizer))):
                trained = (one for group in optimizer.param_groups for one in group["params"] if one.requires_grad)
                pairs = self.kept[id(optimizer)] = [(one, torch.zeros_like(one)) for one in trained]
            elif self._are_on_host:
                pairs[:] = [(parameter, gradient.to(parameter.device)) for parameter, gradient in pairs]
            for parameter, gradient in pairs:
                if not parameter.requires_grad:
                    continue
                if (present := parameter.grad) is None:
                    parameter.grad = gradient.clone() if self._are_copied else gradient
                    self.given[id(parameter)] = parameter, None
                elif present is not gradient:
                    self._write(parameter, present, gradient)
        self._are_on_host = False

    def _write(self, parameter: Tensor, present: Tensor, gradient: Tensor) -> None:
        """Show a stand-in in the gradient tensor that a parameter has, which may be a part of the script's buffer."""
        if present.layout is gradient.layout:
            present.data.copy_(gradient)
        self.given.setdefault(id(parameter), (parameter, present))

    def remove(self) -> None:
        """Take the stand-ins from the parameters, with whatever the script has made of them."""
        for parameter, own in self.given.values():
            if own is not None and parameter.grad is own:
                own.data.zero_()
            else:
                parameter.grad = None
        self.given = {}

    def move_to_host(self) -> None:
        """Free the device's memory of the gradients that only this object has. The next dry step gets them back."""
        self._check_versions()
        for pairs in self.kept.values():
            for at, (parameter, gradient) in enumerate(pairs):
                if parameter.grad is not gradient and type(gradient) is Tensor and not self._are_on_host:
                    pairs[at] = parameter, gradient.detach().to("cpu", copy=True)
        self._are_on_host, self._versions = True, []

    def free(self) -> None:
        self._check_versions()
        self.remove()
        self.kept, self._versions, self._are_on_host = {}, [], False

    def _check_versions(self) -> None:
        for gradient, version in self._versions:
            self._are_copied |= gradient._version != version


def true_gradients(
    grad: Grad, repeated: Sequence[Repeated], outputs: Any, inputs: Any, grad_outputs: Any = None, **options: Any
) -> tuple[Any, ...]:
    """Do what `autograd.grad` does, also through the calls that were repeated. These are computed as far as needed."""
    roots = listed(resolved(outputs))
    seeds = [None] * len(roots) if grad_outputs is None else listed(resolved(grad_outputs))
    options["retain_graph"] = True
    through = options | {"allow_unused": True, "materialize_grads": False}
    for call in reversed(repeated):
        leaves = call.leaves
        found = grad(roots, list(leaves.values()), seeds, **through) if leaves else ()
        if reached := [(place, seed) for place, seed in zip(leaves, found, strict=True) if seed is not None]:
            computed = call.compute()
            roots = [*roots, *(computed[place] for place, _ in reached)]
            seeds = [*seeds, *(seed for _, seed in reached)]
    return grad(roots, resolved(inputs), seeds, **options)


def other_leaves(
    starts: Sequence[Tensor], nodes: Sequence[Node], repeated: Sequence[Repeated], trained: Collection[int] | None
) -> list[Tensor]:
    """Return the leaves that a backward pass may give a gradient, apart from parameters.

    starts: the losses and the inputs of the repeated calls. nodes: those behind these.
    trained: if given, the parameters whose `id` is not among these count as well.
    """
    found = {id(one): one for one in starts if type(one) is not Deferred and one.requires_grad and one.is_leaf}
    found |= {id(node.variable): node.variable for node in nodes if hasattr(node, "variable")}
    for one in repeated:
        for leaf in one.leaves.values():
            found.pop(id(leaf), None)
    return [
        leaf
        for key, leaf in found.items()
        if not isinstance(leaf, nn.Parameter) or (trained is not None and key not in trained)
    ]


def give_retained(tensors: Sequence[Tensor], compute: Callable[[], Sequence[Tensor | None]]) -> None:
    """Add the gradients that `compute` returns to tensors on which the script has called `retain_grad`."""
    earlier = [tensor.grad for tensor in tensors]
    for tensor in tensors:
        tensor.grad = None  # each pass through such a tensor adds to its gradient
    for tensor, before, gradient in zip(tensors, earlier, compute(), strict=True):
        tensor.grad = gradient if before is None else before if gradient is None else before + gradient


class LeafGradients:
    """The gradients of the leaves that `other_leaves` has found in the present iteration."""

    def __init__(self) -> None:
        self.deferred: list[tuple[Tensor, Deferred]] = []

    def give(self, leaves: Sequence[Tensor], compute: Callable[[], Sequence[Tensor | None]]) -> None:
        """Add the gradients that `compute` returns to the leaves. A first gradient is computed only if it is used."""
        compute = functools.cache(compute)

        def gradient_of(place: int) -> Tensor:
            gradient = compute()[place]
            return torch.zeros_like(leaves[place]) if gradient is None else gradient

        for place, leaf in enumerate(leaves):
            if leaf.grad is None and not isinstance(leaf, nn.Parameter):
                produce = functools.partial(gradient_of, place)
                leaf.grad = deferred = Deferred(leaf, produce, requires_grad=False)
                self.deferred.append((leaf, deferred))
            elif (gradient := compute()[place]) is not None:
                leaf.grad = gradient if leaf.grad is None else leaf.grad + gradient

    def free(self) -> None:
        """Drop the deferred gradients. Each refers to the graph that holds its leaf, so it would never be freed."""
        while self.deferred:
            leaf, deferred = self.deferred.pop()
            if leaf.grad is deferred:
                leaf.grad = None
