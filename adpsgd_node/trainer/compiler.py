"""Hide the node's hooks and patches from torch.compile.

`torch.compiler.disable` adds ten calls to each call of its function, and imports the compiler, which takes seconds. A
mark on the function's code has the same effect at no cost.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import Any

import torch
from torch._C._dynamo import eval_frame

_HAS_STRATEGIES = hasattr(eval_frame, "set_code_exec_strategy")
"""False before torch 2.7."""
_REASON = "torch.compile cannot compile what adpsgd-node does in each training step: leave out fullgraph=True"


def not_compiled(hook: Callable[..., Any]) -> Callable[..., Any]:
    """Exclude one of the node's functions, with all that it calls: waits, messages and files cannot be traced."""
    # A bound method accepts no attribute.
    function = hook if inspect.isfunction(hook) else lambda *args, **kwargs: hook(*args, **kwargs)
    if not _HAS_STRATEGIES:
        return vars(torch)["_disable_dynamo"](function)  # type: ignore[no-any-return]
    skip = eval_frame._FrameAction.SKIP
    eval_frame.set_code_exec_strategy(function.__code__, eval_frame._FrameExecStrategy(skip, skip))
    # The compiler ends its graph at a call of a function with these attributes, and does not inline that function.
    vars(function).update(_torchdynamo_disable=True, _torchdynamo_disable_msg=_REASON)
    return function


def not_traced(function: Callable[..., Any]) -> Callable[..., Any]:
    """Keep torch.compile from taking a function for one of the script's. What that function calls is compiled."""
    if not _HAS_STRATEGIES:
        vars(eval_frame)["skip_code"](function.__code__)
        return function
    actions = eval_frame._FrameAction
    eval_frame.set_code_exec_strategy(function.__code__, eval_frame._FrameExecStrategy(actions.SKIP, actions.DEFAULT))
    return function
