"""Compute a call in a dry iteration: with true tensors for arguments, and without changing the model's buffers."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from adpsgd_node.trainer.dry.deferred import Deferred
from adpsgd_node.trainer.dry.structures import mapped, tensors_in

MAX_BUFFER_ELEMENTS = 1 << 24
"""A larger buffer is a table or a quantized weight, which no forward pass changes."""

KEPT_BUFFERS: list[tuple[dict[str, Any], str, Tensor, Tensor]] = []
"""The table, name, tensor and values of each buffer that is kept by a block of `keeping_buffers`."""


class Call(NamedTuple):
    """One call of a module, a loss function, a compiled function or `autograd.grad`."""

    function: Callable[..., Any]
    args: tuple[Any, ...]
    kwargs: dict[str, Any]
    module: nn.Module | None
    """The called module, or the model for a compiled function, which may call any part of it."""
    name: str
    is_of_module: bool = False

    def run(self) -> Any:
        return self.function(*self.args, **self.kwargs)

    def with_values(self) -> Call:
        """Return the call with true tensors. A compiled function or C++ code would not ask a `Deferred` for them."""
        if not any(type(tensor) is Deferred for tensor in tensors_in((self.args, self.kwargs))):
            return self
        args, kwargs = mapped((self.args, self.kwargs), Deferred.value, Deferred)
        return self._replace(args=args, kwargs=kwargs)


def present_mode(device_type: str) -> Callable[[], contextlib.AbstractContextManager[None]]:
    """Return a block with the present autocast and gradient mode, for a call that is computed after it has returned."""
    dtype = torch.get_autocast_dtype(device_type) if torch.is_autocast_enabled(device_type) else None
    return functools.partial(_in_mode, torch.is_grad_enabled(), device_type, dtype)


@contextlib.contextmanager
def _in_mode(has_gradients: bool, device_type: str, dtype: torch.dtype | None) -> Iterator[None]:
    has_changed = dtype is not None or torch.is_autocast_enabled(device_type)
    autocast = (
        torch.autocast(device_type, dtype, enabled=dtype is not None) if has_changed else contextlib.nullcontext()
    )
    with torch.set_grad_enabled(has_gradients), autocast:
        yield


@contextlib.contextmanager
def keeping_buffers(module: nn.Module | None) -> Iterator[None]:
    """Undo what a block does to a module's buffers, such as BatchNorm's statistics."""
    earlier = len(KEPT_BUFFERS)
    KEPT_BUFFERS.extend(
        (part._buffers, name, buffer, buffer.clone())
        for part in (module.modules() if module is not None else ())
        if part.training
        for name, buffer in part._buffers.items()
        if buffer is not None and _may_be_statistic(buffer)
    )
    try:
        yield
    finally:
        restore_buffers(earlier)


def restore_buffers(but_for: int = 0) -> None:
    """Restore the `KEPT_BUFFERS`, but for so many first ones."""
    while len(KEPT_BUFFERS) > but_for:
        table, name, buffer, values = KEPT_BUFFERS.pop()
        if buffer.shape == values.shape:
            table[name] = buffer
            buffer.data.copy_(values)  # `data` hides the write from the graph of the call


def _may_be_statistic(buffer: Tensor) -> bool:
    """Return whether a forward pass could write to a buffer. It cannot to an expanded view or an inference tensor."""
    if type(buffer) is not Tensor or buffer.layout is not torch.strided or buffer.is_meta or buffer.is_inference():
        return False
    return buffer.numel() <= MAX_BUFFER_ELEMENTS and 0 not in buffer.stride()
