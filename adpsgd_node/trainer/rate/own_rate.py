"""Scale the steps of optimizers for which `lr` is not just a factor on the step, or rule out a part of the gain.

- Adafactor with `relative_step` ignores `lr`. The method that computes its rate is scaled instead.
- A schedule-free optimizer (Defazio et al. 2024, arXiv 2405.15682) weighs each step in its average by the highest rate
  so far. That record stays in the units of the script's rate.
- If any other optimizer has no `lr`, outer momentum gives the gain.
- Prodigy and D-Adaptation estimate their rate from how far the model has moved. Both parts of the gain raise that
  estimate, and so would apply twice. These optimizers get no gain.
- LBFGS and Rprop find the length of each step themselves. They get none either.

The first two also have a warm-up of their own. It follows the run's step, as a scheduler does.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import torch
from torch.optim import Optimizer

from adpsgd_node.core.gain.rule import RuledOut
from adpsgd_node.system.patches import Patch
from adpsgd_node.trainer.hooks.hook import StepOptions, with_inner


class OwnRate:
    """What one optimizer, or another one inside it, does to its learning rate."""

    def __init__(self, optimizer: Optimizer) -> None:
        parts = with_inner(optimizer)
        self.finds_step_length = any(isinstance(one, torch.optim.LBFGS | torch.optim.Rprop) for one in parts)
        """Whether the optimizer finds the length of each step itself, so that nothing is to be scaled."""
        self.adafactors: list[Any] = [
            one for one in parts if hasattr(type(one), "_get_lr") and "relative_step" in one.defaults
        ]

    def ruled_out(self, group: dict[str, Any]) -> RuledOut:
        """Return the parts of the gain that do not work for a parameter group."""
        estimates_rate = "d" in group and "beta2_decay" not in group  # in torch's Adafactor, `d` is a threshold
        if self.finds_step_length or estimates_rate:
            return RuledOut.BOTH
        has_rate = bool(self.adafactors) if group.get("relative_step") else group.get("lr") is not None
        ruled_out = RuledOut.NOTHING if has_rate else RuledOut.RATE
        # A schedule-free optimizer's `z` gets a multiple of each delta (`model/slow_weights.py`). For an outer step,
        # which repeats the node's own progress, that would be a positive feedback.
        return ruled_out | RuledOut.OUTER_MOMENTUM if "train_mode" in group else ruled_out

    def scale_relative_step(self, options: StepOptions, factor: float, run_step: Callable[[], int]) -> None:
        """Make an Adafactor multiply the rate that it computes by `factor`, and compute it for the run's step."""
        for optimizer in self.adafactors:
            if "_get_lr" in vars(optimizer):  # the step of an outer optimizer has replaced it
                continue
            scaled = functools.partial(_relative_rate, optimizer._get_lr, factor, run_step())
            Patch.ADAFACTOR.check(["_get_lr"])
            options.set(vars(optimizer), "_get_lr", scaled)


def _relative_rate(
    get_lr: Callable[..., Any], factor: float, run_step: int, group: dict[str, Any], state: dict[str, Any]
) -> Any:
    """Return Adafactor's rate for one parameter. Its other uses of `state["step"]` must count this node's steps."""
    if not group["relative_step"]:
        return get_lr(group, state)
    return factor * get_lr(group, state | {"step": max(state["step"], run_step + 1)})


def scale_schedule_free(
    options: StepOptions, group: dict[str, Any], factor: float, run_step: Callable[[], int]
) -> None:
    """Keep `factor` out of the weights of a schedule-free group's average, and shorten the warm-up to the run's."""
    # A step has the weight lr_max ** power / weight_sum, which stays the same if both sides are scaled.
    for name, power in (("lr_max", 1), ("scheduled_lr", 1), ("weight_sum", group["weight_lr_power"])):
        if name in group:
            options.convert(group, name, factor**power)
    # The warm-up multiplies the rate by (k + 1) / warmup_steps, where k counts this node's steps.
    if (own_step := group.get("k", 0)) < group.get("warmup_steps", 0) and own_step < (step := run_step()):
        options.set(group, "warmup_steps", group["warmup_steps"] * (own_step + 1) / (step + 1))
