"""Stand for a tensor whose values are only produced if the script uses them.

A language model's logits are too large to keep or to copy, and a script usually only reshapes them for its loss. So a
dry iteration returns a `Deferred`, which has a shape and a type, and becomes the true tensor at its first other use.

Native code takes a tensor's address without asking Python. So a `Deferred` lies in the memory of its values wherever
these are at hand. Otherwise, asking for its address raises an error. `patches` gives an `autograd.Function`, which is
the usual way into native code, true tensors in any case.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Hashable
from typing import Any

import torch
from torch import Tensor
from torch.utils._pytree import tree_map_only

_PROPERTIES = ("shape", "dtype", "device", "ndim", "requires_grad", "layout", "is_cuda", "is_cpu", "is_sparse")
_DESCRIBING = frozenset(
    {
        *(getattr(Tensor, name).__get__ for name in _PROPERTIES),
        *(Tensor.size, Tensor.dim, Tensor.numel, Tensor.is_floating_point, Tensor.__len__),
    }
)
_RESHAPING = frozenset(
    getattr(owner, name)
    for owner in (Tensor, torch)
    for name in ("view", "reshape", "flatten", "transpose", "permute", "squeeze", "unsqueeze", "__getitem__")
    if hasattr(owner, name)
)
_INDICES = (int, slice, type(None), type(...))

CHECKED_ORIGINS = 3
"""The calls in which a deferred argument is compared by its values, before its origin is believed."""
WITHOUT_MEMORY = (
    "the script hands a large output of its model directly to native code, but adpsgd-node has not computed that "
    "output, as another node trains this iteration. Pass `output.clone()`, or start the run with --compute-calls"
)


class Deferred(Tensor):
    """A tensor that `produce` returns when it is needed."""

    origin: Hashable
    """The remembered output whose values it has, and how it selects and arranges them; None if it may have others."""
    _produce: Callable[[], Tensor]
    _memory: Tensor | None

    @staticmethod
    def __new__(
        cls: Any,
        like: Any,
        produce: Callable[[], Tensor],
        *,
        origin: Hashable = None,
        memory: Tensor | None = None,
        **changed: Any,
    ) -> Any:
        """like: has the shape, dtype, device and `requires_grad` of the tensor. changed: replaces some of these.

        memory: a tensor with the same values, if one is at hand.
        """
        fields = {"dtype": like.dtype, "device": like.device, "requires_grad": like.requires_grad} | changed
        if memory is None:
            deferred = Tensor._make_wrapper_subclass(cls, fields.pop("shape", like.shape), **fields)
            _forbid_address(deferred)
        else:
            deferred = Tensor._make_subclass(cls, memory, fields["requires_grad"])
        deferred._memory = memory
        deferred.origin = origin
        deferred._produce = functools.cache(functools.partial(_produced, produce, fields["requires_grad"]))
        return deferred

    def value(self) -> Tensor:
        """Return the true tensor. The script may change that in place, so it no longer counts as repeated."""
        self.origin = self._memory = None
        return self._produce()

    @classmethod
    def __torch_function__(cls, function: Any, _types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if function in _DESCRIBING:
            with torch._C.DisableTorchFunctionSubclass():
                return function(*args, **kwargs)
        if args and type(args[0]) is cls and (changed := _change_by(function, args, kwargs)) is not None:
            source = args[0]
            origin = source.origin and (source.origin, function, _selection(function, args[1:], kwargs))
            # Only for a contiguous tensor of the same dtype is each of these calls sure to copy nothing.
            memory = source._memory
            is_view = memory is not None and memory.is_contiguous() and changed.get("dtype") in (None, memory.dtype)
            memory = function(memory, *args[1:], **kwargs) if is_view else None
            return cls(
                source, lambda: function(source.value(), *args[1:], **kwargs), origin=origin, memory=memory, **changed
            )
        return function(*resolved(args), **resolved(kwargs))

    @classmethod
    def __torch_dispatch__(cls, function: Any, _types: Any, args: Any = (), kwargs: Any = None) -> Any:  # type: ignore[override]
        return function(*resolved(args), **resolved(kwargs or {}))

    def __reduce_ex__(self, protocol: Any) -> Any:
        return self.value().__reduce_ex__(protocol)  # type: ignore[no-untyped-call]

    def __deepcopy__(self, memo: dict[int, Any]) -> Any:
        return self.value().__deepcopy__(memo)  # type: ignore[no-untyped-call]


class Origins:
    """Tells whether a call gets the same part of the same output in each iteration. A script may take turns."""

    def __init__(self) -> None:
        self._origins: dict[Hashable, Hashable] = {}
        self._counts: dict[Hashable, int] = {}

    def is_steady(self, argument: Hashable, deferred: Deferred) -> bool:
        """Return whether a deferred tensor stands for what this argument was in the remembered call."""
        if deferred.origin is None:
            return False
        if self._origins.setdefault(argument, deferred.origin) != deferred.origin:
            self._origins[argument] = None
            return False
        self._counts[argument] = self._counts.get(argument, 0) + 1
        return self._counts[argument] > CHECKED_ORIGINS


def _forbid_address(deferred: Tensor) -> None:
    """Make native code raise an error where it would get the address 0."""
    with torch._C.DisableTorchFunctionSubclass():
        storage = deferred.untyped_storage()
    if hasattr(torch._C, "_set_storage_data_ptr_access_error_msg"):
        torch._C._set_storage_data_ptr_access_error_msg(storage._cdata, WITHOUT_MEMORY)
    else:  # only builds for CUDA take a message
        torch._C._set_throw_on_mutable_data_ptr(deferred)


def explain_missing_memory(error: BaseException) -> None:
    """Add the likely cause to the error that torch's other builds raise for a tensor without memory."""
    if isinstance(error, RuntimeError) and str(error).startswith("Cannot access data pointer"):
        error.add_note(f"This may be the cause: {WITHOUT_MEMORY}")


def _produced(produce: Callable[[], Tensor], requires_grad: bool) -> Tensor:
    """The script may first use a tensor without gradients, as for an accuracy, and then for its loss."""
    with torch.inference_mode(False), torch.set_grad_enabled(requires_grad):
        return produce()


def _selection(function: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> str:
    """Return what a reshaping call does, without the sizes, which differ between batches and show in the shape."""
    if function is Tensor.__getitem__:
        indices = args[0] if isinstance(args[0], tuple) else args
        return repr([(index.start, index.step) if isinstance(index, slice) else index for index in indices])
    return "" if function.__name__ in ("view", "reshape") else repr((args, kwargs))


def resolved(value: Any) -> Any:
    """Return a nested value with the true tensor in place of each `Deferred`."""
    return tree_map_only(Deferred, Deferred.value, value)


def _change_by(function: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> dict[str, Any] | None:
    """Return the shape or type that a call gives its first argument; None if the call does more than that."""
    if function is Tensor.contiguous:
        return {}
    if function is Tensor.float:
        return {"dtype": torch.float32}
    if function is Tensor.detach:
        return {"requires_grad": False}
    if function not in _RESHAPING:
        return None
    rest = (*args[1:], *kwargs.values())
    if not all(isinstance(one, _INDICES) for part in rest for one in (part if isinstance(part, tuple) else [part])):
        return None
    without_memory = torch.empty((), device="cpu").expand(args[0].shape)
    return {"shape": function(without_memory, *args[1:], **kwargs).shape}
