"""Let a Trainer of Transformers make all steps of one machine. Those that other nodes train are dry.

A dry step gets copies of the last real micro-batch, and adds the last real loss to the logs. The loader's pass has only
this node's batches, so an epoch ends by `global_step`. A restarted or late Trainer *passes* the steps before the run's
present one: only its callbacks and its scheduler hear of these, and it neither logs nor evaluates nor saves.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Iterator
from typing import Any, Protocol

from transformers.trainer import Trainer

from adpsgd_node.core.loop.pace import Turn
from adpsgd_node.errors import ConfigError
from adpsgd_node.integrations.paced_count import PacedCount
from adpsgd_node.integrations.transformers_division import counts_own_calls, divide_trainer, methods_of_step
from adpsgd_node.integrations.transformers_totals import StepTotals
from adpsgd_node.system.patches import Patch
from adpsgd_node.trainer.data.order import length_of
from adpsgd_node.trainer.dry.batch_copies import BatchCopies
from adpsgd_node.trainer.loop import Loop
from adpsgd_node.trainer.rate.override import give_back_type, override, plain_type
from adpsgd_node.trainer.rate.schedule import catch_up

_OF_TRAINER = ("_run_epoch", "get_batch_samples", "training_step", "_maybe_log_save_evaluate")
_REPEATED = ("floating_point_ops", "_clip_grad_norm", "_get_grad_norm")
"""Methods that walk through all modules, which would take half of a dry step. There they return their last result."""
_OF_HANDLER = ("on_epoch_begin", "on_step_begin", "on_step_end")
_ORIGINS = ("_globalstep_last_logged", "_initial_global_step")
"""The steps from which a Trainer averages its loss. Early versions lack the second."""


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
        self._division = divide_trainer(trainer, loop)
        self._copies = BatchCopies()
        self._totals = StepTotals(trainer)
        self._items: Any = None
        """The tokens by which the model has divided the loss of the last real step."""
        self._loss: Any = 0.0
        """The loss of the last real step, as far as it is computed."""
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
        if self._division is not None:
            self._division.restore_number()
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
        # If the samples of a large batch count less, a pass is less than an epoch.
        is_by_count = self._epoch_steps > 0 and self._loop.steps.least_weight == 1
        return (self._epoch_began or 0) + self._epoch_steps if is_by_count else 0

    def _on_epoch_begin(self, args: Any, state: Any, control: Any, **named: Any) -> Any:
        if self._epoch_began is None:
            control = self._begin_first_epoch(args, state, control)
        else:
            self.epoch, self._epoch_began = self.epoch + 1, state.global_step
            control = self._own["on_epoch_begin"](args, state, control, **named)
        self._has_epoch_begun_pass = False
        if self._division is not None:
            self._division.epoch_began()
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

    def _run_epoch(self, *given: Any, **named: Any) -> Any:
        if self._has_passed_epochs and "epoch" in named:
            named["epoch"] = self.epoch
        if self._division is None:
            return self._own["_run_epoch"](*given, **named)
        with self._division.running_epoch(named):
            return self._own["_run_epoch"](*given, **named)

    # Steps

    def _get_batch_samples(self, batches: Iterator[Any], own_count: int, *given: Any, **named: Any) -> Any:
        self._asks_for_batches = True
        self._totals.begin_step()
        division, end = self._division, self._epoch_end
        is_backward_only = self._loop.way.is_backward_only
        can_repeat = self._has_epoch_begun_pass and (self._copies.has_batch or is_backward_only)
        turn = self._paced.begin_step(self._trainer.state.global_step, end=end, can_repeat=can_repeat)
        self._has_epoch_begun_pass = True
        if is_backward_only:
            samples, items = self._own["get_batch_samples"](batches, own_count, *given, **named)
            self._loss, self._dry_batches = 0.0, len(samples) * (turn is Turn.DRY)
            return (samples, items) if samples else self._end_epoch()
        if turn is not Turn.DRY:

            def fetch(source: Iterator[Any], count: int) -> Any:
                return self._own["get_batch_samples"](source, count, *given, **named)

            samples, items = division.real_step(fetch, batches, own_count) if division else fetch(batches, own_count)
            if samples:
                self._copies.keep(samples[-1])
                self._items, self._loss, self._dry_batches = items, 0.0, 0
                return samples, items
            # A stream's own length may be wrong, and is believed only if other nodes read a part of it.
            has_rest = end and can_repeat and (self._loop.passes.shape is not None or self._loop.nodes() > 1)
            if not has_rest:
                return self._end_epoch()
        self._dry_batches = division.dry_step(own_count) if division else own_count
        if not self._dry_batches:
            return self._end_epoch()
        return [self._copies.copy() for _ in range(self._dry_batches)], self._items

    def _end_epoch(self) -> Any:
        self._trainer.control.should_epoch_stop = True
        return [], None

    @property
    def _is_divided(self) -> bool:
        return self._division is not None and self._division.weight != 1 and not self._dry_batches

    @property
    def _weight_in_totals(self) -> float:
        """The micro-batches of one machine for which each one of the present step stands."""
        if self._is_uncounted:
            return 0.0
        if self._division is None or self._division.weight == 1:
            return 1.0
        return self._whole / self._dry_batches if self._dry_batches else self._division.weight

    def _training_step(self, *given: Any, **named: Any) -> Any:
        step = self._own["training_step"]
        if not self._asks_for_batches:
            return step(*given, **named)
        count, is_dry = self._trainer.state.global_step, self._dry_batches > 0
        self._paced.begin_iteration(count, is_dry=is_dry, is_divided=self._is_divided)
        if is_dry and not self._loop.way.is_backward_only:
            if not self._omits_training_step:
                step(*given, **named)
            return self._loss / self._dry_batches
        if not is_dry:
            self._paced.count_true_batch()
        loss = self._division.micro_batch(step, *given, **named) if self._division else step(*given, **named)
        self._loss = self._loss + loss.detach()
        return loss

    def _repeat(self, name: str, /, *given: Any, **named: Any) -> Any:
        if not self._dry_batches or name not in self._results:
            self._results[name] = self._own[name](*given, **named)
        return self._results[name]

    def _on_step_begin(self, args: Any, state: Any, control: Any, **named: Any) -> Any:
        return control if self._is_uncounted else self._own["on_step_begin"](args, state, control, **named)

    def _on_step_end(self, args: Any, state: Any, control: Any, **named: Any) -> Any:
        if self._division is not None:
            self._division.step_ended()
        self.has_own_loop = not self._asks_for_batches
        if self.has_own_loop and self._loop.way.is_backward_only:
            raise ConfigError(
                "the nodes cannot share only the backward passes of this Trainer, as its loop does not call "
                "`get_batch_samples`: start all nodes with --repeat-calls"
            )
        if not self.has_own_loop:
            self._settle_count(state)
            self._totals.end_step(self._weight_in_totals)
        ends_epoch = not self.has_own_loop and 0 < self._epoch_end <= state.global_step
        if ends_epoch:
            self._paced.end_pass()
        self._listener.before_callbacks(state)
        if self._is_uncounted:
            self._listener.on_step_end(args, state, control)
        else:
            self._paced.step_counted()
            control = self._own["on_step_end"](args, state, control, **named)
        control.should_epoch_stop |= ends_epoch
        return control

    def _settle_count(self, state: Any) -> None:
        """Take back the count of the step that has ended, if that would be ahead of the run."""
        counts = self._paced.end_step(state.global_step, is_divided=self._is_divided)
        # Without the division, the Trainer's loop has no further round in an epoch.
        is_last_round = self._division is None and state.global_step == self._epoch_end
        self._is_uncounted = not (counts or self._dry_batches or is_last_round)
        state.global_step -= self._is_uncounted
        self._show_epoch(state)

    def _maybe_log_save_evaluate(self, loss_sum: Any, *given: Any, **named: Any) -> Any:
        """Remove an uncounted step from the sum of losses, which the logs divide by the steps that were counted."""
        if self._is_uncounted:
            loss_sum.zero_() if self._counted_loss is None else loss_sum.copy_(self._counted_loss)
        result = self._own["_maybe_log_save_evaluate"](loss_sum, *given, **named)
        self._counted_loss = loss_sum.clone()
        return result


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
