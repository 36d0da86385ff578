"""Find the script's backward hooks, which do not run in an iteration that another node trains."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from torch import nn

_OF_MODULE = ("_backward_hooks", "_backward_pre_hooks")
_OF_PARAMETER = ("_backward_hooks", "_post_accumulate_grad_hooks")
_OWN_PACKAGES = ("adpsgd_node", "torch")


def first_hooked(model: nn.Module) -> str:
    """Return the name of a layer or parameter that has such a hook; empty if there is none."""
    parts: list[tuple[str, Any, tuple[str, ...]]] = [
        *((name or type(model).__name__, module, _OF_MODULE) for name, module in model.named_modules()),
        *((name, parameter, _OF_PARAMETER) for name, parameter in model.named_parameters()),
    ]
    return next((name for name, part, tables in parts if any(map(_is_of_script, _hooks(part, tables)))), "")


def _hooks(part: Any, tables: tuple[str, ...]) -> Iterator[Any]:
    for table in tables:
        yield from (getattr(part, table, None) or {}).values()


def _is_of_script(hook: Any) -> bool:
    function = getattr(hook, "func", hook)  # of a `functools.partial`
    return str(getattr(function, "__module__", "")).partition(".")[0] not in _OWN_PACKAGES
