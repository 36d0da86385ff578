"""Divide the steps of a Trainer of Transformers: each fetches only this node's part of its micro-batches.

The Trainer scales each loss as for a whole step, and the backward pass gets the weight that makes up for the rest
(`trainer/weighted_backward.py`). So a `compute_loss` of the script's own keeps its meaning, too.
"""

from __future__ import annotations

import dis
import inspect
import itertools
import re
import sys
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from transformers.trainer import Trainer

from adpsgd_node.integrations.divided import Accumulation, StepCheck, StepLimit
from adpsgd_node.source.gradient_hooks import change_of_gradient
from adpsgd_node.system.library_names import first_lacking, lacks
from adpsgd_node.system.patches import Patch
from adpsgd_node.trainer.loop import Loop
from adpsgd_node.trainer.rate.override import give_back_type, override, plain_type
from adpsgd_node.trainer.weighted_backward import backward_weight

_NUMBER = "gradient_accumulation_steps"
_DIVISOR = "current_gradient_accumulation_steps"
"""The attribute by which the Trainer divides a mean loss."""
_STEPS, _BATCHES = "num_update_steps_per_epoch", "steps_in_epoch"
"""The arguments of `_run_epoch` that have the steps and the micro-batches of an epoch."""
_UNDERSTOOD = (Trainer.__module__, "unsloth.models._utils", "unsloth.models.llama", "unsloth_zoo.compiler")
"""The modules whose methods make a step the sum of its micro-batches. Unsloth replaces the loop and `training_step` by
edited copies, and `get_batch_samples` by one that counts the tokens differently."""
_FIRST_UNSLOTH_ZOO = (2026, 12)
"""The first version whose patches were seen to give the exact gradient."""


class _EpochStart(int):
    """The Trainer's number of micro-batches at the start of an epoch, in a loop without `_run_epoch`.

    Before version 5.3, an epoch has `batches // number` steps. This number allows a step for each micro-batch.
    """

    batches: int | None = None

    def __rfloordiv__(self, batches: int) -> int:
        self.batches = batches
        return batches

    def __reduce__(self) -> Any:
        return int, (int(self),)


class DividedTrainer:
    """Replaces some methods of one Trainer while it trains. Until a step is divided, they change nothing."""

    def __init__(self, trainer: Any, loop: Loop, after_uncounted: Callable[..., None]) -> None:
        """Offer the Trainer's accumulation to the run.

        after_uncounted: the only `on_step_end` that is called after a step which `global_step` does not count.
        """
        self._trainer, self._division, self._after_uncounted = trainer, loop.division, after_uncounted
        self._plain, self._plain_handler = plain_type(trainer), plain_type(trainer.callback_handler)
        self._whole: int = trainer.args.gradient_accumulation_steps
        self._check = StepCheck(loop)
        self._limit = StepLimit(loop, trainer.state.global_step)
        self._fetched = 0
        """The micro-batches that the epoch has had so far."""
        self._epoch_batches: int | None = None
        """The micro-batches that the epoch has at most; None if the Trainer's loop has not shown them."""
        self._weight = 1.0
        self._counted_loss: Any = None
        """The Trainer's sum of losses after the last step that was counted; None before the first step."""
        self._repeats = False
        """Whether the last step was not counted, so that callbacks have seen the present `global_step` already."""
        override(
            trainer,
            Patch.DIVIDING_TRAINER,
            _run_epoch=self._run_epoch,
            get_batch_samples=self._get_batch_samples,
            training_step=self._training_step,
            _maybe_log_save_evaluate=self._log_counted,
        )
        override(
            trainer.callback_handler,
            Patch.DIVIDING_TRAINER,
            on_epoch_begin=self._on_epoch_begin,
            on_step_begin=self._on_step_begin,
            on_step_end=self._on_step_end,
        )
        self._division.offer(self._whole, any_part=True)

    def close(self) -> None:
        """Give the Trainer its own methods back."""
        self._restore_number()
        give_back_type(self._trainer)
        give_back_type(self._trainer.callback_handler)

    def _run_epoch(self, *given: Any, **named: Any) -> Any:
        # The Trainer would end the epoch after as many steps as one machine makes in it.
        if _STEPS in named and _BATCHES in named:
            named[_STEPS] = self._epoch_batches = named[_BATCHES]
        try:
            return self._plain._run_epoch(self._trainer, *given, **named)
        finally:
            self._restore_number()

    def _on_epoch_begin(self, args: Any, *given: Any, **named: Any) -> Any:
        control = self._plain_handler.on_epoch_begin(self._trainer.callback_handler, args, *given, **named)
        self._fetched = 0
        if not hasattr(self._plain, "_run_epoch"):
            args.gradient_accumulation_steps = _EpochStart(args.gradient_accumulation_steps)
        return control

    def _get_batch_samples(self, batches: Iterator[Any], own_count: int, *given: Any) -> Any:
        trainer, division, first = self._trainer, self._division, self._fetched
        if isinstance(number := trainer.args.gradient_accumulation_steps, _EpochStart):
            self._epoch_batches = number.batches
            self._restore_number()
        if self._epoch_batches is None:
            return self._plain.get_batch_samples(trainer, batches, own_count, *given)
        if first >= self._epoch_batches:
            return [], None
        whole = int(number)
        if division.whole not in (0, whole):
            division.decline(f"the script changes {_NUMBER} while it trains")
        part = self._check.next_part() or whole
        fetched = list(itertools.islice(batches, count := min(part, self._epoch_batches - first)))
        entries = _entries(fetched)
        samples, items = self._plain.get_batch_samples(trainer, iter(fetched), count, *given)
        if division.whole and (added := _entries(samples) - entries):  # as Unsloth's second count of tokens for CSM
            division.decline(f"get_batch_samples adds {added.pop()} to the micro-batches, which may be a step's sum")
            return self._get_batch_samples(itertools.chain(fetched, batches), own_count, *given)
        self._fetched = first + len(samples) if samples else self._epoch_batches
        self._weight = 1.0
        if samples and (len(samples) < whole or first % whole):
            trainer.args.gradient_accumulation_steps = Accumulation.of(whole, first=first, part=len(samples))
        if samples and part < whole:
            self._weight = whole / len(samples)
            if items is not None:  # the tokens by which the model divides its loss
                items = items * (self._weight if whole % len(samples) else whole // len(samples))
        return samples, items

    def _training_step(self, *given: Any, **named: Any) -> Any:
        self._check.before_micro_batch()
        if self._weight == 1:
            return self._plain.training_step(self._trainer, *given, **named)
        self._trainer.current_gradient_accumulation_steps = self._whole
        with backward_weight(self._weight, [self._trainer.optimizer]):
            return self._weight * self._plain.training_step(self._trainer, *given, **named)

    def _on_step_begin(self, args: Any, state: Any, control: Any, **named: Any) -> Any:
        if self._repeats:
            return control
        return self._plain_handler.on_step_begin(self._trainer.callback_handler, args, state, control, **named)

    def _on_step_end(self, args: Any, state: Any, control: Any, **named: Any) -> Any:
        self._restore_number()
        if self._epoch_batches is None and self._division.whole:
            lacking = lacks("transformers", f"_run_epoch({_BATCHES}, {_STEPS})")
            self._division.decline(f"the Trainer's loop is its own, or {lacking}")
        self._repeats = self._weight != 1 and not self._limit.allows(state.global_step)
        if not self._repeats:
            return self._plain_handler.on_step_end(self._trainer.callback_handler, args, state, control, **named)
        state.global_step -= 1
        self._after_uncounted(args, state, control)
        return control

    def _log_counted(self, loss_sum: Any, *given: Any, **named: Any) -> None:
        """Remove an uncounted step from the sum of losses, which the logs divide by the steps that were counted."""
        if self._repeats:
            loss_sum.zero_() if self._counted_loss is None else loss_sum.copy_(self._counted_loss)
        self._plain._maybe_log_save_evaluate(self._trainer, loss_sum, *given, **named)
        self._counted_loss = loss_sum.clone()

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
    forming = ("_run_epoch" if hasattr(Trainer, "_run_epoch") else "_inner_training_loop", "get_batch_samples")
    if lacking := first_lacking(Trainer, *forming, "_maybe_log_save_evaluate"):
        return lacking
    methods = [inspect.unwrap(method) for method in vars(Trainer).values() if inspect.isfunction(method)]
    if not any(_DIVISOR in method.__code__.co_names for method in methods):  # only the loop creates the attribute
        return lacks("transformers", _DIVISOR)
    if (zoo := sys.modules.get("unsloth_zoo")) is not None and _version_of(zoo) < _FIRST_UNSLOTH_ZOO:
        return "this Unsloth is not known to allow that. Install unsloth_zoo {}.{} or later".format(*_FIRST_UNSLOTH_ZOO)
    own = [name for name in forming if getattr(kind, name).__module__ not in _UNDERSTOOD]
    if replaced := own + [name for name in (*forming, "training_step") if name in vars(trainer)]:
        return f"{kind.__name__} replaces the Trainer's method {replaced[0]}"
    if trainer.is_deepspeed_enabled:
        return "DeepSpeed counts the micro-batches itself"
    if getattr(trainer.args, "train_sampling_strategy", "") == "batch_rebalance":
        return "the Trainer's sampler balances the micro-batches of each step"
    if getattr(loop.passes.shape, "group", 1) > 1:
        return f"the sampler of {kind.__name__} repeats each batch, so the micro-batches of a step belong together"
    for method in _methods_of_step(kind):
        if method.__module__ not in _UNDERSTOOD and _does_more_than_divide(method):
            return f"{method.__qualname__} uses {_NUMBER} for more than dividing by it"
    hooks = ("training_step", "compute_loss", "on_substep_end", "on_pre_optimizer_step")
    return change_of_gradient([trainer, *trainer.callback_handler.callbacks], hooks)


def _entries(batches: list[Any]) -> set[Any]:
    return {key for batch in batches if isinstance(batch, Mapping) for key in batch}


def _version_of(module: object) -> tuple[int, ...]:
    return tuple(map(int, re.findall(r"\d+", getattr(module, "__version__", ""))))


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
