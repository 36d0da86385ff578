"""Leave out the body of one `optimizer.step()`, while its closure and its hooks run as usual.

No setting makes every optimizer do nothing: some fail without a gradient, and others apply their momentum or count the
step at a rate of 0. And a hook cannot cancel a step. But torch wraps each class's `step` in a function that calls the
hooks, and then the *body*, which it reads from a cell of its closure. So a hook can put another function into that
cell. This works however the script has bound or wrapped `step`, and costs a real step nothing.
"""

from __future__ import annotations

import functools
import gc
import inspect
from collections.abc import Callable, Sequence
from types import CellType
from typing import Any

import torch
from torch.optim import Optimizer

from adpsgd_node.errors import ConfigError
from adpsgd_node.system.library_names import TESTED
from adpsgd_node.system.patches import Patch
from adpsgd_node.trainer.compiler import not_compiled


class NoOpStep:
    """Makes single steps of one optimizer change nothing."""

    def __init__(self, optimizer: Optimizer, inner: Sequence[Optimizer] = ()) -> None:
        """inner: the node's other optimizers that this one steps in its body. Their hooks show that they are inside."""
        self._optimizer, self._inner = optimizer, inner
        self._kind: type = type(optimizer)
        self._stand_in = not_compiled(self._run_closure)
        self.replaced: list[Callable[[], None]] = []
        """For each body that is replaced at the moment, the function that puts it back."""

    def begin(self) -> None:
        """Leave out the body of the step whose hooks are running. Raises `ConfigError` if torch shows no body."""
        for cell in _cells_of(self._kind):
            stand_in = functools.partial(self._stand_in, cell.cell_contents)
            self.replaced.append(Patch.NO_OP_STEP.put(cell, "cell_contents", stand_in))

    def restore(self) -> None:
        """Put the body back. The step does that itself, unless a later hook has raised."""
        while self.replaced:
            self.replaced.pop()()

    def _run_closure(self, body: Callable[..., Any], optimizer: Optimizer, /, *args: Any, **kwargs: Any) -> Any:
        """Take the place of `body`, and return the closure's loss; None without a closure."""
        if optimizer is not self._optimizer:  # all optimizers of a class share the cell
            return body(optimizer, *args, **kwargs)
        self.restore()
        closure, loss = kwargs.get("closure", args[0] if args else None), None
        if callable(closure) and not isinstance(closure, torch.nn.Module):
            with torch.enable_grad():
                loss = closure()
        for inner in self._inner:
            inner.step()
        return loss


@functools.lru_cache(maxsize=64)
def _cells_of(kind: type[Optimizer]) -> list[CellType]:
    """Return the cells in which torch may keep the body of the `step` of this class."""
    code = Optimizer.profile_hook_step(lambda: None).__code__

    def calls_hooks(function: Any) -> bool:
        return inspect.isfunction(function) and function.__code__ is code

    step = inspect.unwrap(kind.step, stop=calls_hooks)
    # A decorator without `functools.wraps` hides torch's wrapper. The wrappers of all classes are taken then.
    wrappers: list[Any] = [step] if calls_hooks(step) else list(filter(calls_hooks, gc.get_referrers(code)))
    cells = [cell for one in wrappers for cell in one.__closure__ or () if cell.cell_contents is one.__wrapped__]
    if not cells:
        raise ConfigError(
            f"adpsgd-node cannot skip a step of {kind.__name__} with torch {torch.__version__}, which calls the hooks "
            f"of a step in an unknown way: upgrade adpsgd-node, or install the tested torch=={TESTED['torch']}"
        )
    return cells
