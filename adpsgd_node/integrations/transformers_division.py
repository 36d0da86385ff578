"""Offer the accumulation of a Trainer of Transformers to the run, unless its steps must stay whole."""

from __future__ import annotations

import dis
import inspect
import itertools
import re
import sys
from collections.abc import Iterator
from typing import Any

from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau
from transformers.trainer import Trainer

from adpsgd_node.source.gradient_hooks import change_of_gradient
from adpsgd_node.trainer.loop import Loop
from adpsgd_node.trainer.rate.override import plain_type
from adpsgd_node.trainer.rate.schedule import plain_scheduler

_NUMBER = "gradient_accumulation_steps"
_UNDERSTOOD = (Trainer.__module__, "unsloth.models._utils", "unsloth.models.llama", "unsloth_zoo.compiler")
"""The modules whose methods make a step the sum of its micro-batches. Unsloth replaces the loop and `training_step` by
edited copies, and `get_batch_samples` by one that counts the tokens differently."""
_FIRST_UNSLOTH_ZOO = (2026, 12)
"""The first version whose patches were seen to give the exact gradient."""


def offer_division(trainer: Any, loop: Loop) -> None:
    if not loop.division.is_on or trainer.args.gradient_accumulation_steps < 2:
        return
    if obstacle := _obstacle(trainer, loop):
        loop.division.decline(obstacle)
    else:
        loop.division.offer(trainer.args.gradient_accumulation_steps, has_fixed_steps=True)


def counts_own_calls(trainer: Any) -> bool:
    """Return whether the Trainer calls its scheduler in each step, and the node cannot position that scheduler."""
    scheduler = plain_scheduler(trainer.lr_scheduler)
    return not isinstance(scheduler, LRScheduler | None) and not follows_metric(scheduler)


def follows_metric(scheduler: Any) -> bool:
    """Return whether the Trainer calls a scheduler after each evaluation, and not after each step."""
    return isinstance(scheduler, ReduceLROnPlateau) or type(scheduler).__name__ == "GreedyLR"


def _obstacle(trainer: Any, loop: Loop) -> str:
    """Return why a Trainer's step may be more than a sum over independent micro-batches; empty if it is not."""
    kind = plain_type(trainer)
    forming = ("_run_epoch" if hasattr(Trainer, "_run_epoch") else "_inner_training_loop", "get_batch_samples")
    if (zoo := sys.modules.get("unsloth_zoo")) is not None and _version_of(zoo) < _FIRST_UNSLOTH_ZOO:
        return "this Unsloth is not known to allow that. Install unsloth_zoo {}.{} or later".format(*_FIRST_UNSLOTH_ZOO)
    own = [name for name in forming if getattr(getattr(kind, name, None), "__module__", None) not in _UNDERSTOOD]
    if replaced := own + [name for name in (*forming, "training_step") if name in vars(trainer)]:
        return f"{kind.__name__} replaces the Trainer's method {replaced[0]}"
    if trainer.is_deepspeed_enabled:
        return "DeepSpeed counts the micro-batches itself"
    if getattr(trainer.args, "train_sampling_strategy", "") == "batch_rebalance":
        return "the Trainer's sampler balances the micro-batches of each step"
    if getattr(loop.passes.shape, "group", 1) > 1:
        return f"the sampler of {kind.__name__} repeats each batch, so the micro-batches of a step belong together"
    for method in methods_of_step(kind):
        if method.__module__ not in _UNDERSTOOD and _does_more_than_divide(method):
            return f"{method.__qualname__} uses {_NUMBER} for more than dividing by it"
    hooks = ("training_step", "compute_loss", "on_substep_end", "on_pre_optimizer_step")
    return change_of_gradient([trainer, *trainer.callback_handler.callbacks], hooks)


def _version_of(module: object) -> tuple[int, ...]:
    return tuple(map(int, re.findall(r"\d+", getattr(module, "__version__", ""))))


def methods_of_step(kind: type[Any], ignored: tuple[str, ...] = ()) -> Iterator[Any]:
    """Yield the methods of a Trainer's classes that `training_step` may call, directly or not.

    ignored: names of methods that it does not call.
    """
    names = ["training_step"]
    for name in names:
        for base in kind.__mro__:
            if inspect.isfunction(method := vars(base).get(name)):
                yield (method := inspect.unwrap(method))
                names += [called for called in method.__code__.co_names if called not in (*names, *ignored)]


def _does_more_than_divide(method: Any) -> bool:
    pairs = itertools.pairwise(dis.get_instructions(method))
    return any(read.argval == _NUMBER and use.argrepr not in ("/", "/=") for read, use in pairs)
