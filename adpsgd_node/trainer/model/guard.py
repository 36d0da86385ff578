"""Detect changes that a script makes to its model or optimizers after `join`, and that would silently spoil the run.

`ModelGuard` detects parameters that are trained but never exchanged. It checks each step of any optimizer for four
mistakes: `join` was not given the optimizer, the optimizer has got new parameters, a parameter was unfrozen, or a
parameter was added to the model. The checks only compare object identities, so they cost little. The whole model is
searched only after torch has reported a new parameter or layer.
"""

from __future__ import annotations

import operator
import os
import weakref
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
from torch import nn
from torch.nn.modules.module import (
    register_module_module_registration_hook,
    register_module_parameter_registration_hook,
)

from adpsgd_node.errors import ConfigError, ModelError
from adpsgd_node.trainer.reporting.unchanged_script import is_unchanged, reworded
from adpsgd_node.trainer.tensors.inventory import Inventory

FIX = "change model and optimizer only before join()"
THAW = "add thaw=True to join(...), and start all nodes again. The run continues from its checkpoint"
THAW_UNCHANGED = "stop all nodes, and start them again with --thaw. The run continues from its checkpoint"
OUTSIDE_UNCHANGED = (
    "make its layer a part of the model before training begins, as with torch.nn.Sequential(backbone, head), and start "
    "a new run; if the layer is frozen at first, with --thaw"
)

AT_ONCE = 100
"""Most parameters of each optimizer group that one step compares with those of the last check."""

_requires_grad = operator.attrgetter("requires_grad")


class ModelGuard:
    """Checks that optimizers step only parameters that one model had at `join`."""

    def __init__(self, inventory: Inventory, optimizers: Sequence[torch.optim.Optimizer]) -> None:
        """Record the model's parameters. Raises `ConfigError` for an optimizer that does not fit the model."""
        self.inventory, self._model = inventory, inventory.model
        self._parameters = dict(inventory.model.named_parameters())
        """The parameters at `join`, by name. They are kept alive, so that no new object can get the `id` of one."""
        self._names = {id(parameter): name for name, parameter in self._parameters.items()}
        self._trained = {id(parameter) for parameter in self._parameters.values() if parameter.requires_grad}
        self._trained |= {id(entry.tensor) for entry in inventory.exchanged} & self._names.keys()
        """The `id` of each parameter that may be trained: it is exchanged, or the user has declared it local."""
        for optimizer in optimizers:
            self._check_fit(optimizer)
        # Lightning's wrapper is an optimizer that calls `step()` of the wrapped one, so both count as joined.
        wrapped = [getattr(optimizer, "optimizer", None) for optimizer in optimizers]
        self._joined = {id(one) for one in (*optimizers, *wrapped) if one is not None}
        self._held: weakref.WeakKeyDictionary[torch.optim.Optimizer, _Held] = weakref.WeakKeyDictionary()
        """The parameters of each optimizer at its last check, including optimizers that `join` was not given."""
        self._modules = set(map(id, inventory.model.modules()))
        self._changed = False
        """Whether a module of the model has got a parameter or layer since the model was last searched."""
        self._handles: list[Any] = []
        self._save_state: Callable[[], None] = lambda: None
        self._pid = os.getpid()

    def start(self, save_state: Callable[[], None] = lambda: None) -> None:
        """Start to watch for new parameters and layers in the model.

        save_state: called before the error about an unfrozen parameter, after which the user continues the run.
        """
        self._save_state = save_state
        self._handles = [
            register_module_parameter_registration_hook(self._on_registration),
            register_module_module_registration_hook(self._on_registration),
        ]

    def stop(self) -> None:
        """Stop watching the model; may be called again."""
        for handle in self._handles:
            handle.remove()
        self._handles = []

    def holds(self, model: nn.Module) -> bool:
        """Return whether `model` has a parameter of the joined model."""
        return any(id(parameter) in self._names for parameter in model.parameters())

    def shares_trained(self, module: nn.Module) -> bool:
        """Return whether a module has a trained parameter of the joined model, as a wrapper of that model has."""
        return not self._trained.isdisjoint(map(id, module.parameters()))

    def check(self, optimizer: torch.optim.Optimizer) -> None:
        """Raise `ModelError` if the step that this optimizer is about to make would not reach the other nodes."""
        if self._changed:
            self.compare_model()
        held = self._held.get(optimizer)
        if held is None or not held.same(optimizer):
            self._check(optimizer)
            frozen = [one for one in _parameters(optimizer) if id(one) in self._names and id(one) not in self._trained]
            held = self._held[optimizer] = _Held(optimizer, frozen)
        if held.frozen and any(map(_requires_grad, held.frozen)):
            name = next(self._names[id(one)] for one in held.frozen if one.requires_grad)
            self._save_state()
            raise ModelError(
                reworded(
                    f"parameter {name} was frozen at join() and is trained now, but is not averaged with other nodes: "
                    f"{THAW_UNCHANGED if is_unchanged() else THAW}"
                )
            )

    def compare_model(self) -> None:
        """Raise `ModelError` if a parameter was added to the model, or replaced, after `join`."""
        present = dict(self._model.named_parameters())
        for name, parameter in present.items():
            if id(parameter) not in self._names:
                verb = "was replaced" if name in self._parameters else "was added to the model"
                raise ModelError(
                    reworded(f"parameter {name} {verb} after join(), so it is not averaged with other nodes: {FIX}")
                )
        self._modules = set(map(id, self._model.modules()))
        self._changed = False

    def _on_registration(self, module: nn.Module, *_: Any) -> None:
        """Note that a module of the model got a parameter or layer, so that the next step searches the model."""
        if id(module) in self._modules and os.getpid() == self._pid:
            self._changed = True

    def _check_fit(self, optimizer: torch.optim.Optimizer) -> None:
        """Raise `ConfigError` unless the optimizer trains parameters of the model, and no others."""
        kind = type(optimizer).__name__
        if not any(id(parameter) in self._names for parameter in _parameters(optimizer)):
            raise ConfigError(
                f"the {kind} optimizer has no parameter of the model passed to join(): create the optimizer from "
                "model.parameters() after the model has been moved, copied or changed"
            )
        for number, group in enumerate(optimizer.param_groups):
            for place, parameter in enumerate(group["params"]):
                if parameter.requires_grad and id(parameter) not in self._names:
                    raise ConfigError(
                        f"the {kind} optimizer trains a parameter that is not part of the model (group {number}, "
                        f"index {place}, shape {tuple(parameter.shape)}), so nodes would not average this parameter. "
                        "Add the parameter to the model before join(), as in model.temperature = nn.Parameter(...)"
                    )

    def _check(self, optimizer: torch.optim.Optimizer) -> None:
        """Raise `ModelError` if a joined optimizer trains an unknown parameter, or another optimizer trains the model.

        Called for an optimizer that is new, or whose parameters have changed since its last check.
        """
        kind, joined = type(optimizer).__name__, id(optimizer) in self._joined
        for parameter in _parameters(optimizer):
            name = self._names.get(id(parameter))
            if joined and name is None and parameter.requires_grad:
                shape = tuple(parameter.shape)
                raise ModelError(
                    reworded(
                        f"the {kind} optimizer got a parameter of shape {shape} after join(), so it is not averaged "
                        f"with other nodes: {OUTSIDE_UNCHANGED if is_unchanged() else FIX}"
                    )
                )
            if not joined and id(parameter) in self._trained:
                if is_unchanged():
                    raise ModelError(
                        f"a {kind} optimizer that is not the run's trains parameter {name}, so other nodes would learn "
                        "nothing from its steps: create all optimizers before training begins"
                    )
                raise ModelError(
                    f"a {kind} optimizer that was not passed to join() trains parameter {name}, so other nodes "
                    "would learn nothing from its steps: create all optimizers before join(), and pass them as a list"
                )


class _Held:
    """The parameters of an optimizer at its last check."""

    def __init__(self, optimizer: torch.optim.Optimizer, frozen: list[torch.Tensor]) -> None:
        self.frozen = frozen
        """The optimizer's parameters that were frozen at `join` and are not exchanged, so must stay frozen."""
        self._lists = [group["params"] for group in optimizer.param_groups]
        self._before = [(list(parameters), len(parameters)) for parameters in self._lists]
        self._groups, self._looked = len(self._lists), 0

    def same(self, optimizer: torch.optim.Optimizer) -> bool:
        """Return whether the optimizer still has these parameters.

        Each call compares the length of each group, but only `AT_ONCE` of its parameters, the next ones in turn.
        """
        groups = optimizer.param_groups
        if len(groups) != self._groups:
            return False
        part = self._looked = self._looked + 1
        for group, parameters, (before, length) in zip(groups, self._lists, self._before, strict=True):
            if group["params"] is not parameters or len(parameters) != length:
                return False
            first = AT_ONCE * (part % (length // AT_ONCE + 1))
            if not all(map(operator.is_, parameters[first : first + AT_ONCE], before[first : first + AT_ONCE])):
                return False
        return True


def _parameters(optimizer: torch.optim.Optimizer) -> Iterator[torch.Tensor]:
    for group in optimizer.param_groups:
        yield from group["params"]
