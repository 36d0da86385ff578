"""Multiply the learning rate by a factor for several nodes, which `scale_lr` or `adascale` asks for.

One node's step moves the mean of n models by only 1/n, so several nodes tolerate a higher rate; `core/gain` computes
the factor. It applies only during `optimizer.step()`, and not within that step's closure, so that the script and its
schedulers see the unscaled rate. `own_rate.py` handles optimizers that do more with their rate than multiply by it.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from itertools import islice
from typing import Any, NamedTuple

import torch
from torch.optim import Optimizer

from adpsgd_node.core.gain.rule import RuledOut
from adpsgd_node.core.rate_scale import grown
from adpsgd_node.trainer.compiler import not_compiled
from adpsgd_node.trainer.hooks.hook import StepHooks, StepOptions, around_closure
from adpsgd_node.trainer.rate.own_rate import OwnRate, scale_schedule_free

_DECOUPLING = ("decoupled_weight_decay", "decoupled_decay", "weight_decouple", "decouple")
"""Options by which optimizers of torch and of other libraries choose between decoupled decay and an L2 penalty."""
_WITH_PENALTY = frozenset({"SGD", "Adam", "Adamax", "NAdam", "RAdam", "RMSprop", "Adagrad", "Adadelta"})
"""Optimizers that add the decay to the gradient, as an L2 penalty, unless an option says otherwise."""
_OF_ADAPTIVE = frozenset({"betas", "beta2", "eps", "epsilon", "exp_avg_sq", "exp_avg_sq_row", "square_avg"})
"""Options and entries of the state that only an optimizer with second moments has."""


def is_adaptive(optimizer: Optimizer) -> bool:
    """Return whether an optimizer divides by the size of the gradients, as Adam does.

    An optimizer that combines two methods, such as Muon and AdamW, may have its options only in its groups.
    """
    if _kernel_of(optimizer) in ("momentum", "lars"):
        return False
    for names in (optimizer.defaults, *optimizer.param_groups, *islice(optimizer.state.values(), 1)):
        if isinstance(names, dict) and not _OF_ADAPTIVE.isdisjoint(names):
            return True
    return False


def is_known(optimizer: Optimizer) -> bool:
    """Return whether `core.gain` has a fixed factor for an optimizer. It has none for LBFGS, for example."""
    return is_adaptive(optimizer) or isinstance(optimizer, torch.optim.SGD) or _kernel_of(optimizer) == "momentum"


def _kernel_of(optimizer: Optimizer) -> object:
    """Return the update that an optimizer of bitsandbytes runs, or None. Even its SGD has `betas` and `eps`."""
    return vars(optimizer).get("optimizer_name")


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
    if _kernel_of(optimizer) == "momentum":
        return False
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
    """Scales the learning rates of one script's optimizers during each step. Pass its `scalers` to `StepHooks`."""

    def __init__(
        self,
        optimizers: Sequence[Optimizer],
        factor: Callable[[Optimizer], float],
        *,
        scales_decay: bool = False,
        decay: Callable[[Optimizer], float] = lambda _: 1.0,
        run_step: Callable[[], int] = lambda: 0,
        report: Callable[[RuledOut], None] = lambda _: None,
    ) -> None:
        """Create a scaler for each optimizer.

        factor: returns the factor for an optimizer's next step.
        scales_decay: let decoupled weight decay grow with the rate. Otherwise `weight_decay` is divided by the factor,
            so that a step shrinks the weights as much as the script has set.
        decay: returns a further factor on decoupled `weight_decay`, which should rarely change.
        run_step: returns the steps that one machine would have made by now, for an optimizer's own warm-up.
        report: called with `ruled_out` when that may have changed.
        """
        self.scalers: list[_Scaler] = []
        rule = _Rule(factor, scales_decay, decay, run_step, lambda: report(self.ruled_out))
        self.scalers += [_Scaler(one, self.scalers, rule) for one in optimizers]
        self._hooks: StepHooks | None = None

    @property
    def ruled_out(self) -> RuledOut:
        """The parts of the gain that do not work with the optimizers that have stepped so far."""
        parts = RuledOut.NOTHING
        for scaler in self.scalers:
            parts |= scaler.ruled_out
        return parts

    def warm_up(self, optimizers: Sequence[Optimizer], part: float, factor: float = 1.0) -> None:
        """Multiply the rates of these optimizers by `part`, and those of all by `factor`, until the next call."""
        for scaler in self.scalers:
            scaler.warm_up = factor * (part if scaler.optimizer in optimizers else 1.0)

    def enable(self) -> None:
        """Scale the rates from the next step on, by hooks of their own. This is for optimizers without a node."""
        optimizers = [scaler.optimizer for scaler in self.scalers]
        self._hooks = StepHooks(optimizers, lambda: None, lambda: None, count_skipped=True, scalers=self.scalers)

    def remove(self) -> None:
        """Restore the rates of a step that has raised, and remove the hooks of `enable`; may be called again."""
        if self._hooks is not None:
            self._hooks.remove()
        for scaler in self.scalers:
            scaler.options.restore_after_failure()


class _Rule(NamedTuple):
    """The arguments of `ScaledRate` that hold for all optimizers."""

    factor: Callable[[Optimizer], float]
    scales_decay: bool
    decay: Callable[[Optimizer], float]
    run_step: Callable[[], int]
    report: Callable[[], None]


class _Scaler:
    """Scales the rates of one optimizer.

    torch.compile takes a float for a constant, and compiles the step again for each new value. So in a compiled step,
    torch's optimizers get their rate as a tensor. Other optimizers may not accept one, and neither does
    `weight_decay`. For these, the factor is rounded to a power of two.
    """

    def __init__(self, optimizer: Optimizer, scalers: Sequence[_Scaler], rule: _Rule) -> None:
        """`scalers` are those of all of the script's optimizers."""
        self.optimizer = optimizer
        self.options = StepOptions()
        self.ruled_out = RuledOut.NOTHING
        self.warm_up = 1.0
        self._scalers, self._rule = scalers, rule
        self._own_rate = OwnRate(optimizer)
        self._accepts_tensor = type(optimizer).step.__module__.startswith("torch.optim.")
        self._shortens_momentum = rule.scales_decay and isinstance(optimizer, torch.optim.SparseAdam)
        self._is_compiled = self._writes_rate = False
        self._checked_groups = 0
        """Number of parameter groups for which `ruled_out` is known."""
        self._factor = self._decay = 1.0
        self._groups: list[dict[str, Any]] = []
        """The parameter groups to scale in this step."""
        self._scaled: dict[int, Any] = {}
        """The scaled rates by their `id`, while the groups have them."""
        self._rate_tensors: dict[int, torch.Tensor] = {}
        # Made once, as a compiled step is compiled again if it calls other function objects.
        self._around_closure = not_compiled(self._restore), not_compiled(self._scale)

    def note_compiled(self) -> None:
        """Note that torch.compile runs the optimizer's step."""
        if not self._is_compiled:
            self._is_compiled, self._checked_groups = True, 0

    def begin_step(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Scale the rates for this step; return the step's arguments, with a closure that sees the unscaled rates."""
        if self.options.are_set:
            self.options.restore_after_failure()
        self._scaled = {}
        if len(groups := self.optimizer.param_groups) != self._checked_groups:
            self._checked_groups = len(groups)
            for group in groups:
                self.ruled_out |= self._own_rate.ruled_out(group)
                self.ruled_out |= RuledOut.RATE if self._is_constant(group.get("lr")) else RuledOut.NOTHING
            self._rule.report()
        if self._own_rate.finds_step_length or self._writes_rate:
            return None
        self._factor, self._decay = self._rule.factor(self.optimizer), self._rule.decay(self.optimizer)
        if self.warm_up != 1 and RuledOut.RATE not in self.ruled_out:
            self._factor *= self.warm_up
        self._groups = groups
        for outer in self._scalers:  # a wrapper and the optimizer inside it have the same groups, or copy their options
            if outer._scaled:
                self._groups = [group for group in self._groups if id(group.get("lr")) not in outer._scaled]
        self._scale()
        return around_closure(args, kwargs, *self._around_closure) if kwargs or args[1:] else None

    def end_step(self) -> None:
        """Restore the script's rates."""
        if not self.options.are_set:
            return
        # An optimizer with a schedule of its own overwrites the scaled rate, and restoring would undo that schedule.
        if self.options.is_overwritten("lr"):
            self._writes_rate = True
            self.ruled_out |= RuledOut.RATE
            self._rule.report()
        self._restore()

    def _restore(self) -> None:
        self.options.restore()
        self._scaled = {}

    def _scale(self) -> None:
        """Multiply the present rates by this step's factor."""
        factor, options = self._factor, self.options
        if self._own_rate.adafactors:
            self._own_rate.scale_relative_step(options, factor, self._rule.run_step)
        tensors: dict[int, torch.Tensor] = {}  # a compiled step relies on which groups share a tensor
        for group in self._groups:
            rate = group.get("lr")
            applied = _power_of_two(factor) if self._is_compiled and self._is_constant(rate) else factor
            if (applied != 1 or self._is_compiled) and rate is not None and not group.get("relative_step"):
                scaled = rate * applied
                if isinstance(rate, torch.Tensor):
                    if id(rate) not in tensors:
                        tensors[id(rate)] = self._in_same_memory(len(tensors), scaled) if self._is_compiled else scaled
                    scaled = tensors[id(rate)]
                elif self._is_compiled and self._accepts_tensor:
                    scaled = torch.tensor(scaled, dtype=torch.float32, device="cpu")
                    if group.get("foreach"):  # Adam refuses that for a tensor, unless it is capturable
                        options.set(group, "foreach", None)
                options.set(group, "lr", self._scaled.setdefault(id(scaled), scaled))
            if "weight_lr_power" in group:
                scale_schedule_free(options, group, applied, self._rule.run_step)
            if self._shortens_momentum:
                _shorten_momentum(options, group, applied)
            decay = self._decay
            if not self._rule.scales_decay:
                decay /= _power_of_two(applied) if self._is_compiled else applied
            if decay != 1 and _decays_by_rate(self.optimizer, group):
                options.set(group, "weight_decay", group["weight_decay"] * decay)

    def _in_same_memory(self, number: int, rate: torch.Tensor) -> torch.Tensor:
        """Return a step's n-th rate in the tensor of the steps before, as a CUDA graph reads it by its address."""
        earlier = self._rate_tensors.get(number)
        if earlier is None or (earlier.shape, earlier.dtype, earlier.device) != (rate.shape, rate.dtype, rate.device):
            self._rate_tensors[number] = rate
            return rate
        return earlier.copy_(rate)

    def _is_constant(self, rate: Any) -> bool:
        """Return whether a rate is a constant of the compiled step, and cannot be replaced by a tensor."""
        return self._is_compiled and not self._accepts_tensor and isinstance(rate, float | int)


def _shorten_momentum(options: StepOptions, group: dict[str, Any], factor: float) -> None:
    """Make SparseAdam's momentum forget faster, by the square of a factor above 1.

    The momentum of a row advances only in steps that train this row, and a node makes fewer of these than one machine.
    For a rare row, the momentum would reach back over much of the run, and the raised rate would overshoot. The power
    `factor` gives one machine's horizon. The square is not derived: on embeddings with 2 to 8 replicas, it also made up
    for the noise of each node's own second moments, and had the lower loss at each rate that was tried.
    """
    first, second = group["betas"]
    options.set(group, "betas", (first ** (factor * max(1.0, factor)), second))


def _power_of_two(factor: float) -> float:
    """Return the power of two that is nearest to a positive factor."""
    return math.pow(2, round(math.log2(factor)))
