"""Let a Trainer of Transformers make all steps of one machine. Those that other nodes train are dry.

A dry micro-batch is a copy of the last real one, and a dry step logs the last real loss. The loader's pass has only
this node's batches, so an epoch ends by `global_step`. A restarted or late Trainer *passes* the steps before the run's
present one: only its callbacks and its scheduler hear of these, and it neither logs nor evaluates nor saves.
"""

from __future__ import annotations

import functools
import itertools
import math
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Protocol

import torch
from transformers.trainer import Trainer

from adpsgd_node.core.loop.pace import StepKind
from adpsgd_node.errors import ConfigError
from adpsgd_node.integrations.paced_count import PacedCount
from adpsgd_node.integrations.transformers_division import counts_own_calls, methods_of_step, offer_division
from adpsgd_node.integrations.transformers_totals import StepTotals
from adpsgd_node.system.patches import Patch
from adpsgd_node.trainer.data.order import length_of
from adpsgd_node.trainer.dry.batch_copies import BatchCopies
from adpsgd_node.trainer.iteration_scheduler import Plan
from adpsgd_node.trainer.loop import Loop
from adpsgd_node.trainer.rate.override import give_back_type, override, plain_type
from adpsgd_node.trainer.rate.schedule import catch_up

_OF_TRAINER = ("_run_epoch", "get_batch_samples", "training_step", "_maybe_log_save_evaluate")
_OF_MICRO_BATCH = "floating_point_ops"
_REPEATED = (_OF_MICRO_BATCH, "_clip_grad_norm", "_get_grad_norm")
"""Methods that walk through all modules, which would take half of a dry step. There they return their last result."""
_OF_HANDLER = ("on_epoch_begin", "on_step_begin", "on_step_end")
_EPOCH_STEPS, _EPOCH_BATCHES = "num_update_steps_per_epoch", "steps_in_epoch"
"""The arguments of `_run_epoch` that have the steps and the micro-batches of an epoch."""
_ORIGINS = ("_globalstep_last_logged", "_initial_global_step")
"""The steps from which a Trainer averages its loss. Early versions lack the second."""

Fetch = Callable[[Iterator[Any], int], tuple[list[Any], Any]]
"""Calls the Trainer's own `get_batch_samples` for so many micro-batches of an iterator."""


class StepListener(Protocol):
    """The node's own callback."""

    def before_callbacks(self, state: Any) -> None:
        """Prepare the state that the Trainer's callbacks get after a step."""

    def on_step_end(self, args: Any, state: Any, control: Any) -> None:
        """This is the only `on_step_end` that is called after a step which `global_step` does not count."""


class PacedTrainer:
    """Replaces some methods of one Trainer and of its callback handler while it trains."""

    def __init__(self, trainer: Any, loader: Any, loop: Loop, paced: PacedCount, listener: StepListener) -> None:
        self.epoch = 0
        """The epoch in which one machine would be. The Trainer's own index lacks the epochs that it has passed."""
        self.is_passing = False
        self.has_own_loop = False
        """Whether the Trainer has made a step without `get_batch_samples`. Such a loop has no dry steps."""
        self._asks_for_batches = False
        self._trainer, self._loop, self._paced, self._listener = trainer, loop, paced, listener
        self._whole: int = trainer.args.gradient_accumulation_steps
        length = length_of(loader)
        self._epoch_steps = math.ceil(length / self._whole) if length else 0
        self._epoch_batches = length or trainer.state.max_steps * self._whole
        """The micro-batches by which the Trainer measures `state.epoch`."""
        self._epoch_began: int | None = None
        """The count at the start of the present epoch; None before the first."""
        self._has_epoch_begun_pass = False
        self._first = self._known = 0
        self._has_passed_epochs = False
        self._omits_training_step = _cannot_repeat_step(trainer, loop)
        if self._omits_training_step:
            loop.way.keep_repeating()
        offer_division(trainer, loop)
        self._copies = BatchCopies()
        self._totals = StepTotals(trainer)
        self._items: Any = None
        """The tokens by which the model has divided the loss of the last real step."""
        self._loss: Any = 0.0
        """The loss of the last real step, as far as it is computed."""
        self._weights = deque[float]()
        """The weights of the micro-batches that the present step has left; 0 for a dry one."""
        self._is_dry = False
        """Whether the present micro-batch is dry."""
        self._dry_batches = 0
        """The micro-batches of the present step if it is dry; else 0."""
        self._counted_loss: Any = None
        """The Trainer's sum of losses after the last step that was counted; None before the first step."""
        self._is_uncounted = False
        """Whether the last step was not counted, so that callbacks have seen the present `global_step` already."""
        self._own: dict[str, Callable[..., Any]] = {}
        self._of_instances: list[tuple[Any, dict[str, Any]]] = []
        self._results: dict[str, Any] = {}
        """What each of the `_REPEATED` methods has returned last."""
        repeated = {name: functools.partial(self._repeat, name) for name in _REPEATED if _is_unchanged(trainer, name)}
        self._replace(trainer, self._methods(_OF_TRAINER) | repeated)
        self._replace(trainer.callback_handler, self._methods(_OF_HANDLER))

    def _methods(self, names: tuple[str, ...]) -> dict[str, Callable[..., Any]]:
        return {name: getattr(self, "_" + name.lstrip("_")) for name in names}

    def _replace(self, thing: Any, methods: dict[str, Callable[..., Any]]) -> None:
        names = [name for name in methods if hasattr(thing, name)]
        self._own |= {name: getattr(thing, name) for name in names}
        # A method that the script has set on the object itself would hide that of the new class.
        self._of_instances.append((thing, {name: vars(thing).pop(name) for name in names if name in vars(thing)}))
        override(thing, Patch.PACING_TRAINER, **{name: staticmethod(methods[name]) for name in names})

    def close(self) -> None:
        """Give the Trainer its own methods back."""
        for thing, methods in self._of_instances:
            give_back_type(thing)
            vars(thing).update(methods)

    def begin_at(self, first: int, *, known: int) -> None:
        """Let the Trainer pass its steps up to the count `first`, as its first epoch begins.

        known: the count that an earlier start has reached. Up to there, callbacks hear only of the epochs.
        """
        if not self._loop.way.is_backward_only:  # else the Trainer catches up by dry steps on the true batches
            self._first, self._known = first, known

    def set_count(self, count: int) -> None:
        """Move `global_step` over steps that have no loss."""
        trainer = self._trainer
        change, trainer.state.global_step = count - trainer.state.global_step, count
        for name in _ORIGINS:
            if hasattr(trainer, name):
                setattr(trainer, name, getattr(trainer, name) + change)

    # Epochs

    @property
    def _epoch_end(self) -> int:
        """The count at which the present epoch ends; 0 if the loader's end decides that."""
        is_by_count = self._epoch_steps > 0 and not self._paced.makes_further_steps
        return (self._epoch_began or 0) + self._epoch_steps if is_by_count else 0

    def _on_epoch_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> Any:
        if self._epoch_began is None:
            control = self._begin_first_epoch(args, state, control)
        else:
            self.epoch, self._epoch_began = self.epoch + 1, state.global_step
            control = self._own["on_epoch_begin"](args, state, control, **kwargs)
        self._has_epoch_begun_pass = False
        return control

    def _begin_first_epoch(self, args: Any, state: Any, control: Any) -> Any:
        """Pass the steps and epochs before the first count, and begin the epoch of that count."""
        head_start, each = self._paced.head_start, self._epoch_steps
        self.epoch = max(0, state.global_step - head_start) // each if each else 0
        self._epoch_began = head_start + self.epoch * each
        if self._first <= state.global_step:
            return self._own["on_epoch_begin"](args, state, control)
        self._paced.skip_to(max(0, self._first - head_start) // each if each else 0)
        self.is_passing = True
        while True:
            control = self._own["on_epoch_begin"](args, state, control)
            end = self._epoch_began + each if each else math.inf
            control = self._pass_steps(args, state, control, int(min(end, self._first)))
            if state.global_step < end:
                break
            control = self._trainer.callback_handler.on_epoch_end(args, state, control)
            self.epoch, self._epoch_began, self._has_passed_epochs = self.epoch + 1, state.global_step, True
        self.is_passing = False
        control.should_log = control.should_evaluate = control.should_save = control.should_epoch_stop = False
        catch_up(self._trainer.lr_scheduler)
        return control

    def _pass_steps(self, args: Any, state: Any, control: Any, last: int) -> Any:
        if counts_own_calls(self._trainer):
            for _ in range(state.global_step, last):
                self._trainer.lr_scheduler.step()
        self.set_count(max(state.global_step, min(last, self._known)))
        self._show_epoch(state)
        while state.global_step < last:
            control = self._own["on_step_begin"](args, state, control)
            self.set_count(state.global_step + 1)
            self._show_epoch(state)
            control = self._own["on_step_end"](args, state, control)
        return control

    def _show_epoch(self, state: Any) -> None:
        batches = max(0, state.global_step - (self._epoch_began or 0)) * self._whole
        state.epoch = self.epoch + min(1.0, batches / self._epoch_batches)

    def _run_epoch(self, *args: Any, **kwargs: Any) -> Any:
        if self._has_passed_epochs and "epoch" in kwargs:
            kwargs["epoch"] = self.epoch
        if self._epoch_end and _EPOCH_STEPS in kwargs and _EPOCH_BATCHES in kwargs:  # so that its last step is short
            passed = self._trainer.state.global_step - (self._epoch_began or 0)
            kwargs[_EPOCH_STEPS] -= passed
            kwargs[_EPOCH_BATCHES] -= passed * self._whole
        return self._own["_run_epoch"](*args, **kwargs)

    # Steps

    def _get_batch_samples(self, batches: Iterator[Any], own_count: int, *args: Any, **kwargs: Any) -> Any:
        def fetch(source: Iterator[Any], count: int) -> Any:
            return self._own["get_batch_samples"](source, count, *args, **kwargs)

        self._asks_for_batches = True
        self._totals.begin_step()
        loop, end = self._loop, self._epoch_end
        if loop.division.whole not in (0, self._trainer.args.gradient_accumulation_steps):
            loop.division.decline("the script changes gradient_accumulation_steps while it trains")
        can_be_dry = self._copies.has_batch or loop.way.is_backward_only
        can_repeat, self._has_epoch_begun_pass = self._has_epoch_begun_pass and can_be_dry, True
        count = self._trainer.state.global_step
        plan = self._paced.begin_step(count, end=end, can_repeat=can_repeat, micro_batches=own_count * can_be_dry)
        if loop.way.is_backward_only:
            samples, items = fetch(batches, own_count)
            self._weights = deque(map(plan.weight, range(len(samples))))
            self._dry_batches = 0 if any(self._weights) else len(samples)
            return (samples, items) if samples else self._end_epoch()
        if plan.kind is not StepKind.DRY:
            samples, items = self._real_step(plan, fetch, batches, own_count)
            if samples:
                self._items, self._loss, self._dry_batches = items, 0.0, 0
                return samples, items
            # A stream's own length may be wrong, and is believed only if other nodes read a part of it.
            trusts_length = loop.passes.shape is not None or loop.nodes() > 1
            if not (end and can_repeat and trusts_length):
                return self._end_epoch()
        self._dry_batches, self._weights = own_count, deque([0.0] * own_count)
        return [self._copies.copy() for _ in range(own_count)], self._items

    def _real_step(self, plan: Plan, fetch: Fetch, batches: Iterator[Any], own_count: int) -> tuple[list[Any], Any]:
        """Return the micro-batches of a real step, and the tokens by which the model divides its loss."""
        if part := sum(map(bool, plan.weights)):
            fetched = list(itertools.islice(batches, part))
            entries = _entries(fetched)
            samples, items = fetch(iter(fetched), part)
            if added := _entries(samples) - entries:  # as Unsloth's second count of tokens for CSM
                reason = f"get_batch_samples adds {added.pop()} to the micro-batches, which may be a step's sum"
                self._loop.division.decline(reason)
                samples, items = fetch(itertools.chain(fetched, batches), own_count)
            elif len(samples) == part:  # or else a stream has ended, and the step is short
                self._weights = deque(plan.weights)
                factor = own_count / part if own_count % part else own_count // part
                return list(self._with_copies(samples)), None if items is None else items * factor
        else:
            samples, items = fetch(batches, own_count)
        self._weights = deque([1.0] * len(samples))
        if samples:
            self._copies.keep(samples[-1])
        return samples, items

    def _with_copies(self, samples: list[Any]) -> Iterator[Any]:
        """Yield the micro-batches of a divided step. A dry one repeats the calls of the real one before it."""
        real = iter(samples)
        for weight in self._weights:
            if weight:
                self._copies.keep(sample := next(real))
            yield sample if weight else self._copies.copy()

    def _end_epoch(self) -> Any:
        self._trainer.control.should_epoch_stop = True
        return [], None

    def _training_step(self, *args: Any, **kwargs: Any) -> Any:
        step = self._own["training_step"]
        if not self._asks_for_batches:
            return step(*args, **kwargs)
        weight = self._weights.popleft() if self._weights else float(not self._dry_batches)
        self._is_dry = not weight
        self._paced.begin_iteration(weight)
        if self._loop.way.is_backward_only:  # each loss is the true one
            if weight:
                self._paced.count_true_batch()
            return step(*args, **kwargs)
        if weight:
            loss = step(*args, **kwargs)
            loss = loss if weight == 1 else weight * loss
            self._loss = self._loss + loss.detach()
            return loss
        if not self._omits_training_step:
            step(*args, **kwargs)
        if self._dry_batches:
            return self._loss / self._dry_batches
        return torch.zeros((), device=self._trainer.args.device)  # the weights of the real ones make up for it

    def _repeat(self, name: str, /, *args: Any, **kwargs: Any) -> Any:
        is_dry = self._is_dry if name == _OF_MICRO_BATCH else self._dry_batches
        if not is_dry or name not in self._results:
            self._results[name] = self._own[name](*args, **kwargs)
        return self._results[name]

    def _on_step_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> Any:
        return control if self._is_uncounted else self._own["on_step_begin"](args, state, control, **kwargs)

    def _on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> Any:
        self.has_own_loop = not self._asks_for_batches
        if self.has_own_loop and self._loop.way.is_backward_only:
            raise ConfigError(
                "the nodes cannot share only the backward passes of this Trainer, as its loop does not call "
                "`get_batch_samples`: start all nodes with --repeat-calls"
            )
        if not self.has_own_loop:
            self._settle_count(state)
        ends_epoch = not self.has_own_loop and 0 < self._epoch_end <= state.global_step
        if ends_epoch:
            self._paced.end_pass()
        self._listener.before_callbacks(state)
        if self._is_uncounted:
            self._listener.on_step_end(args, state, control)
        else:
            self._paced.step_counted()
            control = self._own["on_step_end"](args, state, control, **kwargs)
        control.should_epoch_stop |= ends_epoch
        return control

    def _settle_count(self, state: Any) -> None:
        """Take back the count of the step that has ended, if that would be ahead of the run."""
        self._is_uncounted = not self._paced.end_step(state.global_step)
        if self._is_uncounted:
            state.global_step -= 1
            self._totals.take_back_step()
        self._show_epoch(state)

    def _maybe_log_save_evaluate(self, loss_sum: Any, *args: Any, **kwargs: Any) -> Any:
        """Remove an uncounted step from the sum of losses, which the logs divide by the steps that were counted."""
        if self._is_uncounted:
            loss_sum.zero_() if self._counted_loss is None else loss_sum.copy_(self._counted_loss)
        result = self._own["_maybe_log_save_evaluate"](loss_sum, *args, **kwargs)
        self._counted_loss = loss_sum.clone()
        return result


def _entries(batches: list[Any]) -> set[Any]:
    return {key for batch in batches if isinstance(batch, Mapping) for key in batch}


def _is_unchanged(trainer: Any, name: str) -> bool:
    """Return whether a Trainer has the library's own method of this name."""
    return getattr(getattr(trainer, name, None), "__module__", "") == str(Trainer.__module__)


def _cannot_repeat_step(trainer: Any, loop: Loop) -> bool:
    """Return whether a dry step must leave out `training_step`, rather than repeat the calls in it.

    A Trainer such as GRPO's generates text there, which takes most of its time, and trains on that for several steps.
    DeepSpeed steps its optimizer there.
    """
    if trainer.is_deepspeed_enabled or getattr(loop.passes.shape, "group", 1) > 1:
        return True
    # `model.train()` has the name of the Trainer's own method, which leads to the evaluation.
    return any("generate" in method.__code__.co_names for method in methods_of_step(plain_type(trainer), ("train",)))
