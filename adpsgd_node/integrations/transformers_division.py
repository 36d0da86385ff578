"""Divide the steps of a Trainer of Transformers: each fetches only this node's part of its micro-batches.

The Trainer scales each loss as for a whole step, and the backward pass gets the weight that makes up for the rest
(`trainer/weighted_backward.py`). So a `compute_loss` of the script's own keeps its meaning, too.
"""

from __future__ import annotations

import contextlib
import dis
import inspect
import itertools
import re
import sys
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau
from transformers.trainer import Trainer

from adpsgd_node.integrations.divided import BACKWARD_ONLY, Accumulation, StepCheck
from adpsgd_node.source.gradient_hooks import change_of_gradient
from adpsgd_node.system.library_names import first_lacking, lacks
from adpsgd_node.trainer.loop import Loop
from adpsgd_node.trainer.rate.override import plain_type
from adpsgd_node.trainer.rate.schedule import plain_scheduler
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


Fetch = Callable[[Iterator[Any], int], tuple[list[Any], Any]]
"""Calls the Trainer's own `get_batch_samples` for so many micro-batches of an iterator."""


class TrainerDivision:
    """Chooses the micro-batches of one Trainer's steps, and makes its loop step after them."""

    def __init__(self, trainer: Any, loop: Loop) -> None:
        """Offer the Trainer's accumulation to the run."""
        self.weight = 1.0
        """The weight of each micro-batch of the latest real step."""
        self._trainer, self._division = trainer, loop.division
        self._whole: int = trainer.args.gradient_accumulation_steps
        self._check = StepCheck(loop)
        self._fetched = 0
        """The micro-batches that the epoch has had so far, dry ones included."""
        self._epoch_batches: int | None = None
        """The micro-batches that the Trainer's loop allows in the epoch; None if that loop has not shown them."""
        self._division.offer(self._whole)

    def epoch_began(self) -> None:
        self._fetched, args = 0, self._trainer.args
        if not hasattr(plain_type(self._trainer), "_run_epoch"):
            args.gradient_accumulation_steps = _EpochStart(args.gradient_accumulation_steps)

    @contextlib.contextmanager
    def running_epoch(self, arguments: dict[str, Any]) -> Iterator[None]:
        """Change the arguments of `_run_epoch`, which would end after as many steps as one machine makes."""
        if _STEPS in arguments and _BATCHES in arguments:
            arguments[_STEPS] = arguments[_BATCHES] = self._epoch_batches = sys.maxsize
        try:
            yield
        finally:
            self.restore_number()

    def real_step(self, fetch: Fetch, batches: Iterator[Any], own_count: int) -> tuple[list[Any], Any]:
        """Return the micro-batches of a real step, and the tokens by which the model divides its loss."""
        division = self._division
        if (room := self._room()) is None:
            return fetch(batches, own_count)
        if not room:
            return [], None
        whole = int(self._trainer.args.gradient_accumulation_steps)
        if division.whole not in (0, whole):
            division.decline(f"the script changes {_NUMBER} while it trains")
        part = self._check.next_part() or whole
        fetched = list(itertools.islice(batches, count := min(part, room)))
        entries = _entries(fetched)
        samples, items = fetch(iter(fetched), count)
        if division.whole and (added := _entries(samples) - entries):  # as Unsloth's second count of tokens for CSM
            division.decline(f"get_batch_samples adds {added.pop()} to the micro-batches, which may be a step's sum")
            return self.real_step(fetch, itertools.chain(fetched, batches), own_count)
        if samples:
            self._step_after(len(samples))
            self.weight = whole / len(samples) if part < whole else 1.0
            if items is not None and part < whole:
                items = items * (self.weight if whole % len(samples) else whole // len(samples))
        return samples, items

    def dry_step(self, own_count: int) -> int:
        """Return the micro-batches of a dry step: one among divided steps, and 0 if the epoch has no room for any."""
        if (room := self._room()) is None:
            return own_count
        if count := min(room, own_count if self.weight == 1 else 1):
            self._step_after(count)
        return count

    def micro_batch(self, training_step: Callable[..., Any], *given: Any, **named: Any) -> Any:
        """Train a real micro-batch, and return its part of the step's loss."""
        self._check.before_micro_batch()
        if self.weight == 1:
            return training_step(*given, **named)
        self._trainer.current_gradient_accumulation_steps = self._whole
        with backward_weight(self.weight, [self._trainer.optimizer]):
            return self.weight * training_step(*given, **named)

    def step_ended(self) -> None:
        self.restore_number()
        if self._epoch_batches is None and self._division.whole:
            lacking = lacks("transformers", f"_run_epoch({_BATCHES}, {_STEPS})")
            self._division.decline(f"the Trainer's loop is its own, or {lacking}")

    def restore_number(self) -> None:
        args = self._trainer.args
        args.gradient_accumulation_steps = int(args.gradient_accumulation_steps)

    def _room(self) -> int | None:
        """Return the micro-batches that the Trainer's loop still allows in this epoch; None if that is not known."""
        if isinstance(number := self._trainer.args.gradient_accumulation_steps, _EpochStart):
            self._epoch_batches = number.batches
            self.restore_number()
        return None if self._epoch_batches is None else max(0, self._epoch_batches - self._fetched)

    def _step_after(self, count: int) -> None:
        """Make the Trainer's loop step after the next `count` micro-batches."""
        args, first = self._trainer.args, self._fetched
        whole = int(args.gradient_accumulation_steps)
        if count < whole or first % whole:
            args.gradient_accumulation_steps = Accumulation.of(whole, first=first, part=count)
        self._fetched += count


def divide_trainer(trainer: Any, loop: Loop) -> TrainerDivision | None:
    """Divide a Trainer's steps if it accumulates gradients and the run divides; else return None."""
    if not loop.division.is_on or trainer.args.gradient_accumulation_steps < 2:
        return None
    if obstacle := BACKWARD_ONLY if loop.way.is_backward_only else _obstacle(trainer, loop):
        loop.division.decline(obstacle)
        return None
    return TrainerDivision(trainer, loop)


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
    if counts_own_calls(trainer):
        return f"the scheduler {type(trainer.lr_scheduler).__name__} would count each part as a step"
    if getattr(trainer.args, "train_sampling_strategy", "") == "batch_rebalance":
        return "the Trainer's sampler balances the micro-batches of each step"
    if getattr(loop.passes.shape, "group", 1) > 1:
        return f"the sampler of {kind.__name__} repeats each batch, so the micro-batches of a step belong together"
    for method in methods_of_step(kind):
        if method.__module__ not in _UNDERSTOOD and _does_more_than_divide(method):
            return f"{method.__qualname__} uses {_NUMBER} for more than dividing by it"
    hooks = ("training_step", "compute_loss", "on_substep_end", "on_pre_optimizer_step")
    return change_of_gradient([trainer, *trainer.callback_handler.callbacks], hooks)


def _entries(batches: list[Any]) -> set[Any]:
    return {key for batch in batches if isinstance(batch, Mapping) for key in batch}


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
