"""Give the gradients of a divided step the weight that makes up for the micro-batches which are left out.

A step of `part` of the script's `whole` micro-batches has the weight `whole / part`. If the script divides each loss by
`whole`, the gradient is then the mean of the step's micro-batches. If it adds up its losses, the gradient is as large
as that of a whole step. Either holds before the script clips the gradient, and however it spells its division.

The weight is applied to the parameters' gradients, and not to the loss. The gradients of activations and inputs thus
stay the script's own, and a backward pass that continues from one of them does not get the weight twice:

    grad = (grad / weight + what autograd adds) * weight

Both factors are one fused call for all parameters. A hook for each would keep a GPU waiting for the host.
"""

from __future__ import annotations

import contextlib
import functools
import operator
import threading
import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, cast

import torch
from torch import Tensor
from torch.utils._foreach_utils import _group_tensors_by_device_and_dtype

CHECKED_PASSES = 2
"""The first weighted backward passes of a model, in which hooks check that autograd has made its gradients."""

UNWEIGHTED: list[str] = []
"""Says why a gradient may have a wrong weight, until the code that divides the steps has taken note."""

_weighting = threading.Lock()
"""Held during a weighted backward pass. Reentrant checkpointing runs further passes inside it, on any thread."""
_checks_left: dict[int, int] = {}
"""How many passes are still to be checked, by the id of a model's first trained parameter."""


def backward_with(
    weight: float, optimizers: Iterable[Any], backward: Callable[..., None], tensors: Any, *args: Any, **kwargs: Any
) -> None:
    """Call `backward`, which has the arguments of `torch.autograd.backward`, and weight the optimizers' gradients."""
    if not _weighting.acquire(blocking=False):
        backward(tensors, *args, **kwargs)
        return
    try:
        listed = [one for optimizer in optimizers for group in optimizer.param_groups for one in group["params"]]
        trained = list(dict(zip(map(id, listed), listed, strict=True)).values())  # two optimizers may share one
        without_gradient = [parameter for parameter in trained if parameter.grad is None]
        _multiply_gradients(trained, 1 / weight)
        try:
            with _checking(trained) if _check_is_due(trained) else contextlib.nullcontext():
                backward(tensors, *args, **kwargs)
        finally:  # a script may go on after running out of memory
            _separate_gradients(without_gradient)
            _multiply_gradients(trained, weight)
    finally:
        _weighting.release()


def _separate_gradients(parameters: Sequence[Tensor]) -> None:
    """Copy each new gradient that shares memory with another, as that memory would get the weight twice.

    Autograd keeps a view as a gradient without copying it, so `row[None] + column[None]` gives both parameters the same
    memory (pytorch/pytorch#34082). Such a gradient is dense, so its address and its size show where it lies.
    """
    dense = [
        (parameter, gradient)
        for parameter in parameters
        if type(gradient := parameter.grad) is Tensor and gradient.layout is torch.strided
    ]
    addresses = map(Tensor.data_ptr, [gradient for _, gradient in dense])
    taken_until = 0
    for start, (parameter, gradient) in sorted(zip(addresses, dense, strict=True), key=operator.itemgetter(0)):
        if start < taken_until:
            parameter.grad = gradient.clone()
        else:
            taken_until = start + gradient.nbytes


def _multiply_gradients(parameters: Sequence[Tensor], factor: float) -> None:
    gradients = [gradient for parameter in parameters if (gradient := parameter.grad) is not None]
    plain = [gradient for gradient in gradients if type(gradient) is Tensor and not gradient.requires_grad]
    if len(plain) < len(gradients):
        _multiply_special_gradients(parameters, factor)
    if not plain:
        return
    # torch fuses only tensors of one device and dtype.
    for (device, _), ((alike,), _) in _group_tensors_by_device_and_dtype([[*plain]]).items():
        # On the CPU, torch would make a tensor of a plain number for each gradient.
        by: Any = torch.tensor(factor, dtype=torch.float64, device="cpu") if device.type == "cpu" else factor
        torch._foreach_mul_(cast("list[Tensor]", alike), by)


def _multiply_special_gradients(parameters: Sequence[Tensor], factor: float) -> None:
    """Multiply the gradients that a fused call cannot take."""
    for parameter in parameters:
        if (gradient := parameter.grad) is None:
            continue
        if gradient.requires_grad:  # after `create_graph=True`, the factor must be a part of the gradient's graph
            with torch.enable_grad():
                parameter.grad = gradient * factor
        elif type(gradient) is not Tensor:  # this rank's shard of a `DTensor`
            getattr(gradient, "_local_tensor", gradient).mul_(factor)


def _check_is_due(parameters: Sequence[Tensor]) -> bool:
    # With several ranks, the all-reduce also sets the gradients of parameters that only another rank has used.
    if not parameters or (torch.distributed.is_available() and torch.distributed.is_initialized()):
        return False
    if (key := id(parameters[0])) not in _checks_left:
        _checks_left[key] = CHECKED_PASSES
        weakref.finalize(parameters[0], _checks_left.pop, key, None)
    if not _checks_left[key]:
        return False
    _checks_left[key] -= 1
    return True


@contextlib.contextmanager
def _checking(parameters: Sequence[Tensor]) -> Iterator[None]:
    """Report a gradient that appears without autograd. Such code may replace the gradient instead of adding to it."""
    awaited = {id(parameter): parameter for parameter in parameters if parameter.grad is None}

    def arrived(key: int, gradient: Tensor | None) -> None:
        if gradient is not None:
            awaited.pop(key, None)

    with contextlib.ExitStack() as hooks:
        for key, parameter in awaited.items():
            if parameter.requires_grad:
                hooks.callback(parameter.register_hook(functools.partial(arrived, key)).remove)  # type: ignore[no-untyped-call]
        yield
    if any(parameter.grad is not None for parameter in awaited.values()):
        UNWEIGHTED[:] = ["a hook or a function of autograd writes a parameter's gradient itself"]
