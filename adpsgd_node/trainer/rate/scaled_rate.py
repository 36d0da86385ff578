"""Multiply the learning rate by a factor for several nodes, which `scale_lr` or `adascale` asks for.

One node's step moves the mean of n models by only 1/n, so several nodes tolerate a higher rate; `core/gain.py` computes
the factor. It applies only during `optimizer.step()`, so that the script and its schedulers see the unscaled rate.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch.optim import Optimizer

from adpsgd_node.core.gain import grown
from adpsgd_node.trainer.hook import not_compiled

_ADAPTIVE = ("betas", "eps")
"""Options that mark an optimizer as adaptive: one that divides by the size of the gradients."""
_DECOUPLING = ("decoupled_weight_decay", "decoupled_decay", "weight_decouple", "decouple")
"""Options by which optimizers of torch and of other libraries choose between decoupled decay and an L2 penalty."""
_WITH_PENALTY = frozenset({"SGD", "Adam", "Adamax", "NAdam", "RAdam", "RMSprop", "Adagrad", "Adadelta"})
"""Optimizers that add the decay to the gradient, as an L2 penalty, unless an option says otherwise."""


def is_adaptive(optimizer: Optimizer) -> bool:
    """Return whether an optimizer divides by the size of the gradients, as Adam does."""
    return any(name in optimizer.defaults for name in _ADAPTIVE)


def is_known(optimizer: Optimizer) -> bool:
    """Return whether `core.gain` has a fixed factor for an optimizer. It has none for LBFGS, for example."""
    return is_adaptive(optimizer) or isinstance(optimizer, torch.optim.SGD)


def first_scalable(optimizers: Sequence[Optimizer]) -> Optimizer | None:
    """Return the first optimizer whose learning rate can grow with the number of nodes, or None, as for LBFGS alone."""
    return next((one for one in optimizers if is_known(one)), None)


def _decays_by_rate(optimizer: Optimizer, group: dict[str, Any]) -> bool:
    """Return whether a group has decoupled weight decay, which shrinks the weights by `lr * weight_decay` as in AdamW.

    Optimizers that came after AdamW, such as Adafactor, Lion, LAMB and Muon, decouple their decay without an option
    that says so. The decay is therefore taken to be decoupled unless the optimizer is known to use an L2 penalty.
    """
    if not group.get("weight_decay") or group.get("fixed_decay"):  # a fixed decay does not depend on the rate
        return False
    for option in _DECOUPLING:
        if option in group:
            return bool(group[option])
    names = [kind.__name__ for kind in type(optimizer).__mro__]
    return any("AdamW" in name or "SGDW" in name for name in names) or _WITH_PENALTY.isdisjoint(names)


class GrowingFactor:
    """The factor of `scale_lr`, which grows from 1 to its fixed value, as a high rate hurts early in training.

    Each call advances the growth, so call it once for each step of an optimizer.
    """

    def __init__(self, goal: Callable[[Optimizer], float], fraction: Callable[[], float]) -> None:
        """Start at a factor of 1 for each optimizer.

        goal: returns the value to which an optimizer's factor is to grow.
        fraction: returns the run's progress, from 0 to 1.
        """
        self._goal, self._fraction = goal, fraction
        self._last: dict[int, tuple[float, float]] = {}
        """The factor and the run's progress at each optimizer's last step, by the optimizer's `id`."""

    def __call__(self, optimizer: Optimizer) -> float:
        fraction = self._fraction()
        factor, earlier = self._last.get(id(optimizer), (1.0, fraction))
        factor = grown(factor, self._goal(optimizer), fraction - earlier)
        self._last[id(optimizer)] = factor, fraction
        return factor


class ScaledRate:
    """Scales the learning rates of one script's optimizers during each step, by hooks.

    torch calls hooks in the order of their registration. The hook that restores the rates is registered when this
    object is created, and the hook that scales them by `enable`. So other step hooks see the unscaled rates if they are
    registered between the two.
    """

    def __init__(
        self, optimizers: Sequence[Optimizer], factor: Callable[[Optimizer], float], *, scales_decay: bool = False
    ) -> None:
        """Register the hooks that restore the rates. Nothing is scaled before `enable`, and LBFGS never is.

        factor: returns the factor for an optimizer's next step.
        scales_decay: let decoupled weight decay grow with the rate. Otherwise `weight_decay` is divided by the factor,
            so that a step shrinks the weights as much as the script has set.
        """
        self._factor, self._scales_decay = factor, scales_decay
        self._before: dict[int, list[tuple[dict[str, Any], str, Any]]] = {}
        """The group, name and unscaled value of each scaled option, by the optimizer's `id`; only during its step."""
        self._optimizers = [one for one in optimizers if not isinstance(one, torch.optim.LBFGS)]
        self._handles = [one.register_step_post_hook(not_compiled(self._restore)) for one in self._optimizers]

    def enable(self) -> None:
        """Scale the learning rate from the next step on."""
        self._handles += [one.register_step_pre_hook(not_compiled(self._scale)) for one in self._optimizers]

    def remove(self) -> None:
        """Remove the hooks; may be called again."""
        for handle in self._handles:
            handle.remove()
        self._handles = []

    def _scale(self, optimizer: Optimizer, *_: Any) -> None:
        """Multiply the learning rates by this step's factor, and remember the unscaled ones."""
        self._restore(optimizer)  # the step before may have failed half-way
        if (factor := self._factor(optimizer)) == 1:
            return
        before = self._before[id(optimizer)] = []
        for group in optimizer.param_groups:
            if group.get("lr") is None:  # the optimizer computes its own rate, as Adafactor of Transformers can
                continue
            keeps_decay = not self._scales_decay and _decays_by_rate(optimizer, group)
            changes = {"lr": factor} | ({"weight_decay": 1 / factor} if keeps_decay else {})
            for name, change in changes.items():
                before.append((group, name, _copy(group[name])))
                _set(group, name, group[name] * change)

    def _restore(self, optimizer: Optimizer, *_: Any) -> None:
        """Set the unscaled values again; do nothing if the optimizer's rates are not scaled."""
        for group, name, value in self._before.pop(id(optimizer), ()):
            _set(group, name, value)


def _copy(value: Any) -> Any:
    return value.clone() if isinstance(value, torch.Tensor) else value


def _set(group: dict[str, Any], name: str, value: Any) -> None:
    """Set an option of a group. A tensor is changed in place, as a compiled step keeps reading it."""
    if isinstance(group[name], torch.Tensor):
        group[name].copy_(value)
    else:
        group[name] = value
