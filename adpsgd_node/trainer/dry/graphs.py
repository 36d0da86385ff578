"""Read the graph of autograd that leads to a script's loss."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Iterable
from typing import Any

from torch import Tensor

from adpsgd_node.trainer.dry.deferred import Deferred

Node = Any
"""A node of the graph, such as a tensor's `grad_fn`."""

_LINEAR = ("Add", "Sub", "Mul", "Div", "Neg", "Mean", "Sum", "Stack", "Clone", "ToCopy", "View", "Squeeze", "Alias")
_LINEAR_NODES = tuple(f"{operation}Backward" for operation in _LINEAR)


def listed(tensors: Any) -> list[Any]:
    """Return the tensors of an argument of `autograd.backward` or `autograd.grad`."""
    return [tensors] if isinstance(tensors, Tensor) else list(tensors)


def nodes_behind(tensors: Iterable[Tensor], *, only_linear: bool = False) -> list[Node]:
    """Return the nodes that a backward pass from these tensors reaches.

    only_linear: whether to go only through the operations by which a script weights and adds its losses.
    """
    nodes = [node for tensor in tensors if type(tensor) is not Deferred and (node := tensor.grad_fn) is not None]
    seen = set(nodes)
    for node in nodes:
        if only_linear and not type(node).__name__.startswith(_LINEAR_NODES):
            continue
        for following, _ in node.next_functions:
            if following is not None and following not in seen:
                seen.add(following)
                nodes.append(following)
    return nodes


def free_activations(nodes: Iterable[Node]) -> None:
    """Free the tensors that these nodes have saved, as a backward pass does.

    Otherwise they would live as long as the script's loss, which is until the next forward pass has ended.
    """
    for node in nodes:
        for name in _names_of_saved(node.__class__):
            # A tensor may be freed already, or have the hooks of activation checkpointing.
            with contextlib.suppress(RuntimeError):
                saved = getattr(node, name)
                for one in saved if isinstance(saved, tuple) else (saved,):
                    _drop(one)


def _drop(saved: Any) -> None:
    with contextlib.suppress(RuntimeError):  # an optional tensor that the operation has not got
        saved.register_hooks(lambda _: None, _refuse)


def _refuse(_: None) -> Tensor:
    raise RuntimeError("Trying to backward through the graph a second time: pass retain_graph=True the first time")


@functools.lru_cache(maxsize=1024)
def _names_of_saved(kind: type) -> list[str]:
    return [name for name in dir(kind) if name.startswith("_raw_saved_")]
