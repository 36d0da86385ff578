"""Find out whether a module's call has effects that a script would miss if the call only returned its old output.

Such a call is computed in dry iterations, too. `trainer/independence` finds the effects that later training reads.
"""

from __future__ import annotations

import itertools
from collections.abc import Collection, Iterable
from typing import Any

from torch import Tensor, nn

CHECK_EVERY = 64
"""After a module's first calls, its hooks and attributes are searched again once in so many calls."""

_WITHOUT_EFFECTS = ("torch.", "adpsgd_node.", "transformers.", "peft.", "accelerate.")
"""Packages whose forward hooks only serve the call itself, as those of FSDP2 and of gradient checkpointing do."""
_OF_EACH_MODULE = frozenset(vars(nn.Module()))

Attributes = list[tuple[nn.Module, str, Any]]


class Effects:
    """What is known of the calls of one module. It does not keep that module alive."""

    def __init__(self) -> None:
        self.has_parameters = False
        self.is_trained = False
        """Whether the run trains any of the module's parameters."""
        self.has_other_parameters = False
        """Whether any of them needs a gradient, although the run does not train it."""
        self._calls = 0
        self._has_seen_effect = False
        self._hook_tables: list[dict[int, Any]] = []

    def before_call(self, module: nn.Module, trained: Collection[int]) -> Attributes:
        """Note that a call begins, and return the attributes that `after_call` is to compare.

        trained: the `id` of each parameter that the run trains.
        """
        self._calls += 1
        if self._calls.bit_count() > 1 and self._calls % CHECK_EVERY:
            return []
        parameters = list(module.parameters())
        self.has_parameters = bool(parameters)
        self.is_trained = any(id(parameter) in trained for parameter in parameters)
        self.has_other_parameters = any(one.requires_grad and id(one) not in trained for one in parameters)
        # `torch.func.functional_call` puts other tensors in place of the parameters. They are inputs of the call.
        self._has_seen_effect |= not all(isinstance(parameter, nn.Parameter) for parameter in parameters)
        parts = list(module.modules())
        self._hook_tables = _hook_tables(parts)
        fields = ((part, name, value) for part in parts for name, value in vars(part).items())
        attributes = [field for field in fields if field[1] not in _OF_EACH_MODULE]
        if not self.has_parameters:  # such as a metric, whose state changes with each call
            return [(part, name, _reading(value)) for part, name, value in attributes]
        # A script that empties an attribute between two calls takes something from it, such as an auxiliary loss.
        return [(part, name, _reading(value)) for part, name, value in attributes if _is_empty(value)]

    def after_call(self, attributes: Attributes) -> None:
        self._has_seen_effect |= any(_reading(vars(part).get(name)) != before for part, name, before in attributes)

    def allow_repeating(self) -> bool:
        """Return whether a call may be left out. A hook of the script may collect features in each call."""
        return not (self._has_seen_effect or _has_hook_of_script(self._hook_tables))


def has_hooks_of_script(module: nn.Module) -> bool:
    """Return whether a call of a module runs a forward hook that may have effects."""
    return _has_hook_of_script(_hook_tables(module.modules()))


def _hook_tables(parts: Iterable[nn.Module]) -> list[dict[int, Any]]:
    everywhere = nn.modules.module._global_forward_hooks, nn.modules.module._global_forward_pre_hooks
    return [*everywhere, *(table for part in parts for table in (part._forward_hooks, part._forward_pre_hooks))]


def _has_hook_of_script(tables: list[dict[int, Any]]) -> bool:
    hooks = itertools.chain.from_iterable(table.values() for table in filter(None, tables))
    return not all(_origin(hook).startswith(_WITHOUT_EFFECTS) for hook in hooks)


def _is_empty(value: object) -> bool:
    return value is None or (isinstance(value, list | dict) and not value)


def _reading(value: Any) -> Any:
    """Return what shows that an attribute has changed."""
    if isinstance(value, Tensor):
        return id(value), 0 if value.is_inference() else value._version
    if isinstance(value, list | dict):
        return len(value)
    return value if isinstance(value, int | float | None) else id(value)


def _origin(hook: Any) -> str:
    """Return the name of the module that has defined a hook."""
    return str(getattr(getattr(hook, "func", hook), "__module__", ""))
