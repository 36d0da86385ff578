"""Divide the steps of a Trainer of Transformers: each fetches only this node's part of its micro-batches.

The Trainer scales each loss as for a whole step, and the backward pass gets the weight that makes up for the rest
(`trainer/weighted_backward.py`). So a `compute_loss` of the script's own keeps its meaning, too.
"""

from __future__ import annotations

import dis
import inspect
import itertools
from collections.abc import Callable, Iterator
from typing import Any

from transformers.trainer import Trainer

from adpsgd_node.integrations.divided import Accumulation, StepLimit
from adpsgd_node.system.patches import Patch
from adpsgd_node.trainer.loop import Loop
from adpsgd_node.trainer.rate.override import give_back_type, override, plain_type
from adpsgd_node.trainer.weighted_backward import backward_weight

_NUMBER = "gradient_accumulation_steps"
_LOOP = ("_run_epoch", "get_batch_samples")
"""The Trainer's methods that form its steps."""


class DividedTrainer:
    """Replaces some methods of one Trainer while it trains. Until a step is divided, they change nothing."""

    def __init__(self, trainer: Any, loop: Loop, after_uncounted: Callable[..., None]) -> None:
        """Offer the Trainer's accumulation to the run.

        after_uncounted: the only `on_step_end` that is called after a step which `global_step` does not count.
        """
        self._trainer, self._division, self._after_uncounted = trainer, loop.division, after_uncounted
        self._plain, self._plain_handler = plain_type(trainer), plain_type(trainer.callback_handler)
        self._whole: int = trainer.args.gradient_accumulation_steps
        self._limit = StepLimit(loop, trainer.state.global_step)
        self._fetched = self._epoch_batches = 0
        """The micro-batches that the epoch has had so far, and those that it has at most."""
        self._weight = 1.0
        self._loss_before: Any = None
        """The Trainer's sum of losses before the present step; None if that step is whole."""
        self._repeats = False
        """Whether the last step was not counted, so that callbacks have seen the present `global_step` already."""
        override(
            trainer,
            Patch.DIVIDING_TRAINER,
            _run_epoch=self._run_epoch,
            get_batch_samples=self._get_batch_samples,
            training_step=self._training_step,
        )
        override(
            trainer.callback_handler,
            Patch.DIVIDING_TRAINER,
            on_step_begin=self._on_step_begin,
            on_step_end=self._on_step_end,
        )
        self._division.offer(self._whole, any_part=True)

    def close(self) -> None:
        """Give the Trainer its own methods back."""
        give_back_type(self._trainer)
        give_back_type(self._trainer.callback_handler)

    def _run_epoch(self, **named: Any) -> None:
        # The Trainer would end the epoch after as many steps as one machine makes in it.
        self._fetched, self._epoch_batches = 0, named["steps_in_epoch"]
        named["num_update_steps_per_epoch"] = self._epoch_batches
        try:
            self._plain._run_epoch(self._trainer, **named)
        finally:
            self._restore_number()

    def _get_batch_samples(self, batches: Iterator[Any], _count: int, *given: Any) -> tuple[list[Any], Any]:
        trainer, division, first = self._trainer, self._division, self._fetched
        if first >= self._epoch_batches:
            return [], None
        whole = trainer.args.gradient_accumulation_steps
        if division.whole not in (0, whole):
            division.decline(f"the script changes {_NUMBER} while it trains")
        part = division.next_step() or whole
        count = min(part, self._epoch_batches - first)
        samples, items = self._plain.get_batch_samples(trainer, batches, count, *given)
        self._fetched = first + len(samples) if samples else self._epoch_batches
        self._weight, self._loss_before = 1.0, None
        if samples and (part < whole or first % whole):
            trainer.args.gradient_accumulation_steps = Accumulation.of(whole, first=first, part=part)
        if samples and part < whole:
            self._weight, self._loss_before = whole / len(samples), trainer._tr_loss.clone()
            if items is not None:  # the tokens by which the model divides its loss
                items = items * (self._weight if whole % len(samples) else whole // len(samples))
        return samples, items

    def _training_step(self, *given: Any, **named: Any) -> Any:
        if self._weight == 1:
            return self._plain.training_step(self._trainer, *given, **named)
        self._trainer.current_gradient_accumulation_steps = self._whole
        with backward_weight(self._weight):
            return self._weight * self._plain.training_step(self._trainer, *given, **named)

    def _on_step_begin(self, args: Any, state: Any, control: Any, **named: Any) -> Any:
        if self._repeats:
            return control
        return self._plain_handler.on_step_begin(self._trainer.callback_handler, args, state, control, **named)

    def _on_step_end(self, args: Any, state: Any, control: Any, **named: Any) -> Any:
        self._restore_number()
        self._repeats = self._loss_before is not None and not self._limit.allows(state.global_step)
        if not self._repeats:
            return self._plain_handler.on_step_end(self._trainer.callback_handler, args, state, control, **named)
        state.global_step -= 1
        self._trainer._tr_loss.copy_(self._loss_before)  # the logs divide this sum by the steps that were counted
        self._after_uncounted(args, state, control)
        return control

    def _restore_number(self) -> None:
        args = self._trainer.args
        args.gradient_accumulation_steps = int(args.gradient_accumulation_steps)


def divide_trainer(trainer: Any, loop: Loop, after_uncounted: Callable[..., None]) -> DividedTrainer | None:
    """Divide a Trainer's steps if it accumulates gradients and the run divides; else return None."""
    if trainer is None or not loop.division.is_on or trainer.args.gradient_accumulation_steps < 2:
        return None
    if obstacle := _obstacle(trainer, loop):
        loop.division.decline(obstacle)
        return None
    return DividedTrainer(trainer, loop, after_uncounted)


def _obstacle(trainer: Any, loop: Loop) -> str:
    """Return why a Trainer's step may be more than a sum over independent micro-batches; empty if it is not."""
    kind = plain_type(trainer)
    if not hasattr(Trainer, "_run_epoch") or not hasattr(trainer, "_tr_loss"):
        return "the Trainer's loop is its own, or that of an early version of Transformers"
    own = [name for name in _LOOP if getattr(kind, name).__module__ != Trainer.__module__]
    if replaced := own + [name for name in (*_LOOP, "training_step") if name in vars(trainer)]:
        return f"{kind.__name__} replaces the Trainer's method {replaced[0]}"
    if trainer.is_deepspeed_enabled:
        return "DeepSpeed counts the micro-batches itself"
    if getattr(trainer.args, "train_sampling_strategy", "") == "batch_rebalance":
        return "the Trainer's sampler balances the micro-batches of each step"
    if getattr(loop.passes.shape, "group", 1) > 1:
        return f"the sampler of {kind.__name__} repeats each batch, so the micro-batches of a step belong together"
    for method in _methods_of_step(kind):
        if method.__module__ != Trainer.__module__ and _does_more_than_divide(method):
            return f"{method.__qualname__} uses {_NUMBER} for more than dividing by it"
    return ""


def _methods_of_step(kind: type[Any]) -> Iterator[Any]:
    """Yield the methods of a Trainer's classes that `training_step` may call, directly or not."""
    names = ["training_step"]
    for name in names:
        for base in kind.__mro__:
            if inspect.isfunction(method := vars(base).get(name)):
                yield (method := inspect.unwrap(method))
                names += [called for called in method.__code__.co_names if called not in names]


def _does_more_than_divide(method: Any) -> bool:
    pairs = itertools.pairwise(dis.get_instructions(method))
    return any(read.argval == _NUMBER and use.argrepr not in ("/", "/=") for read, use in pairs)
