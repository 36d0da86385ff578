"""Find the moment at which a script without a DataLoader joins the run, and refuse those that nodes cannot share.

Such a script draws its batches itself. It joins at its first optimizer step, and not at its first backward pass: that
pass may only be a warm-up before a loop over a loader.
"""

from __future__ import annotations

import functools
import sys
import weakref
from collections.abc import Callable, Iterable
from types import MethodType
from typing import Any

from torch.optim import Optimizer
from torch.utils.data import IterableDataset

from adpsgd_node.auto.data.loaders import unseen_loaders, why_not_seen
from adpsgd_node.config import auto_options
from adpsgd_node.errors import ConfigError
from adpsgd_node.system.patches import Patch
from adpsgd_node.trainer.search import instances_of

_ENVIRONMENTS = (("gymnasium", "Env"), ("gymnasium.vector", "VectorEnv"), ("gym", "Env"))
"""Module and name of the classes whose instances show reinforcement learning."""
_COLLECTS_EXPERIENCE = (
    "--auto does not serve reinforcement learning: the script collects its own experience in an environment of "
    "Gymnasium, and each node would collect all of it, so no time would be saved"
)


class FirstStep:
    """Calls a function before the next step of an optimizer.

    A step hook would not do: the function adds hooks, which is an error while torch is iterating over them.
    """

    def __init__(self, before_step: Callable[[Optimizer], None]) -> None:
        self._before_step = before_step
        self._own_steps: weakref.WeakKeyDictionary[Optimizer, weakref.ref[Any]] = weakref.WeakKeyDictionary()
        """The function that replaces each optimizer's `step`. Its attribute `before` has what it has replaced."""

    def watch(self, optimizers: Iterable[Optimizer]) -> None:
        """Replace the `step` of these optimizers, unless that is done."""
        for optimizer in optimizers:
            if optimizer not in self._own_steps:
                self._replace_step(optimizer)

    def close(self) -> None:
        """Give the optimizers their own `step` back, unless a scheduler has wrapped the replacement meanwhile."""
        for optimizer, replacement in self._own_steps.items():
            step = replacement()
            if step is not None and getattr(vars(optimizer).get("step"), "__func__", None) is step:
                del vars(optimizer)["step"]
                vars(optimizer).update(vars(step)["before"])
        self._own_steps.clear()

    def _replace_step(self, optimizer: Optimizer) -> None:
        own = optimizer.step

        @functools.wraps(own)
        def step(this: Optimizer, *args: Any, **kwargs: Any) -> Any:
            self._before_step(this)
            return own(*args, **kwargs)

        step.before = {name: value for name, value in vars(optimizer).items() if name == "step"}  # type: ignore[attr-defined]
        self._own_steps[optimizer] = weakref.ref(step)
        Patch.FIRST_STEP.put(optimizer, "step", MethodType(step, optimizer))  # schedulers expect a method


def check_shareable(optimizer: str) -> None:
    """Raise `ConfigError` if a script without a seen loader cannot be shared, unless the user has said how.

    optimizer: describes the optimizer that is about to step.
    """
    if (options := auto_options()).without_loader or options.batches:
        return
    if unseen_loaders():
        raise ConfigError(
            f"--auto cannot divide this script's data among the nodes: {optimizer} makes a step, but {why_not_seen()}"
            ". If the training takes no batches from that loader, give --without-loader"
        )
    if any(map(instances_of, _environment_classes())):
        raise ConfigError(f"{_COLLECTS_EXPERIENCE}. If the environment only evaluates the model, give --without-loader")


def check_stream(loader: Any) -> None:
    """Raise `ConfigError` if a training loader only passes on what its data set collects in an environment."""
    stream, kinds = getattr(loader, "dataset", None), _environment_classes()
    if isinstance(stream, IterableDataset) and any(issubclass(type(one), kinds) for one in vars(stream).values()):
        raise ConfigError(f"{_COLLECTS_EXPERIENCE}. Train on one machine")


def _environment_classes() -> tuple[type, ...]:
    kinds = (getattr(sys.modules.get(module), name, None) for module, name in _ENVIRONMENTS)
    return tuple(kind for kind in kinds if isinstance(kind, type))
