"""Stand for a tensor whose values are only produced if the script uses them.

A language model's logits are too large to keep or to copy, and a script usually only reshapes them for its loss. So a
dry iteration returns a `Deferred`, which has a shape and a type, and becomes the true tensor at its first other use.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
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


class Deferred(Tensor):
    """A tensor that `produce` returns when it is needed."""

    is_repeated: bool
    """Whether its values are those of the remembered call, apart from their arrangement."""
    _produce: Callable[[], Tensor]

    @staticmethod
    def __new__(cls: Any, like: Any, produce: Callable[[], Tensor], *, is_repeated: bool, **changed: Any) -> Any:
        """like: has the shape, dtype, device and `requires_grad` of the tensor. changed: replaces some of these."""
        fields = {"dtype": like.dtype, "device": like.device, "requires_grad": like.requires_grad} | changed
        deferred = Tensor._make_wrapper_subclass(cls, fields.pop("shape", like.shape), **fields)
        deferred.is_repeated, deferred._produce = is_repeated, functools.cache(produce)
        return deferred

    def value(self) -> Tensor:
        """Return the true tensor. The script may change that in place, so it no longer counts as repeated."""
        self.is_repeated = False
        return self._produce()

    @classmethod
    def __torch_function__(cls, function: Any, _types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if function in _DESCRIBING:
            with torch._C.DisableTorchFunctionSubclass():
                return function(*args, **kwargs)
        if args and type(args[0]) is cls and (changed := _change_by(function, args, kwargs)) is not None:
            source = args[0]
            return cls(
                source, lambda: function(source.value(), *args[1:], **kwargs), is_repeated=source.is_repeated, **changed
            )
        return function(*resolved(args), **resolved(kwargs))

    @classmethod
    def __torch_dispatch__(cls, function: Any, _types: Any, args: Any = (), kwargs: Any = None) -> Any:  # type: ignore[override]
        return function(*resolved(args), **resolved(kwargs or {}))

    def __reduce_ex__(self, protocol: Any) -> Any:
        return self.value().__reduce_ex__(protocol)  # type: ignore[no-untyped-call]

    def __deepcopy__(self, memo: dict[int, Any]) -> Any:
        return self.value().__deepcopy__(memo)  # type: ignore[no-untyped-call]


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
