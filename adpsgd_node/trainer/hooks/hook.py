"""Run a node's work in hooks around `optimizer.step()`, so that any loop or framework that calls it can be used.

The hooks also decide what counts as one step of the node. The steps of several optimizers form one *training step*
(`StepCounter`), a step inside another step is part of that one (`RunningSteps`), and a step that a `GradScaler` has
skipped does not count (`SkippedSteps`).
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Protocol

import torch
from torch.optim.optimizer import register_optimizer_step_pre_hook

from adpsgd_node.errors import ConfigError
from adpsgd_node.system.library_names import lacks
from adpsgd_node.trainer.compiler import not_compiled
from adpsgd_node.trainer.dry.iterations import ITERATIONS
from adpsgd_node.trainer.hooks.running_steps import RunningSteps
from adpsgd_node.trainer.hooks.skipped_steps import SkippedSteps
from adpsgd_node.trainer.no_op_step import NoOpStep

MAX_STEPS_WITHOUT_OTHERS = 100
"""Steps that one optimizer may make before the optimizers that have made none count as idle."""

CALLING: list[Any] = []
"""The possible schedulers whose `step()` is running, the outermost first; see `Candidate` in `rate/foreign.py`."""

_MISSING = object()


class StepCounter:
    """Groups the steps of several optimizers into a training step, which ends once each has stepped, in any order.

    An optimizer that the script has stopped using would keep a training step open for good. So after
    `MAX_STEPS_WITHOUT_OTHERS` steps of another optimizer it counts as idle, and training steps end without it until it
    steps again.
    """

    def __init__(self, size: int, counted_index: int | None = None, idle: Iterable[int] = ()) -> None:
        """Count the steps of `size` optimizers.

        counted_index: index of the only optimizer whose steps end a training step; None if a training step waits for
        all optimizers.
        idle: indices of the optimizers for which no training step waits until they have stepped.
        """
        self.under_way = False
        """Whether an optimizer has stepped since the last training step ended."""
        self._size = size
        self._counted_index = counted_index
        self._steps: dict[int, int] = {}
        """Steps in this training step, by the optimizer's index."""
        self._idle = set(idle)
        """Indices of the optimizers that a training step does not wait for, until they step again."""

    def completes(self, ordinal: int) -> bool:
        """Return whether the next step of optimizer `ordinal` ends the training step."""
        if self._counted_index is not None:
            return ordinal == self._counted_index
        waited = self._steps.get(ordinal, 0) >= MAX_STEPS_WITHOUT_OTHERS
        return waited or len({ordinal, *self._steps, *self._idle}) == self._size

    def nest(self, inner: int, outer: int) -> bool:
        """Note that optimizer `inner` steps inside the step of `outer`, which then counts for both.

        Returns whether the step of `outer` ends the training step, and was not known to.
        """
        was_known = self.completes(outer)
        self._idle.add(inner)
        if self._counted_index == inner:
            self._counted_index = outer
        return self.completes(outer) and not was_known

    def step(self, ordinal: int) -> bool:
        """Record a step of optimizer `ordinal`; return whether it ends the training step."""
        complete = self.completes(ordinal)
        self._steps[ordinal] = self._steps.get(ordinal, 0) + 1
        self._idle.discard(ordinal)
        self.under_way = not complete
        if complete:
            self._idle = set(range(self._size)) - self._steps.keys()
            self._steps.clear()
        return complete


def _replaced(optimizers: Sequence[torch.optim.Optimizer]) -> list[int]:
    """Return the indices of the optimizers whose very parameters a later one has, too. Most of these never step."""
    held = [{id(one) for group in optimizer.param_groups for one in group["params"]} for optimizer in optimizers]
    return [index for index, parameters in enumerate(held) if parameters in held[index + 1 :]]


class StepOptions:
    """Options of parameter groups that have other values only while an optimizer makes its step.

    A value is replaced, and never changed in place: a tensor may be the rate of several groups and optimizers.
    """

    def __init__(self) -> None:
        self.are_set = False
        """Whether there is anything to restore."""
        self._replaced: list[tuple[dict[str, Any], str, Any, Any]] = []
        """The group, the option's name, its original value, and its value in the step."""
        self._converted: list[tuple[dict[str, Any], str, float]] = []

    def set(self, group: dict[str, Any], name: str, value: Any) -> None:
        """Replace or add an option until `restore`."""
        self._replaced.append((group, name, group.get(name, _MISSING), value))
        group[name], self.are_set = value, True

    def convert(self, group: dict[str, Any], name: str, factor: float) -> None:
        """Multiply a value that the step updates; `restore` divides the updated value by the same factor."""
        self._converted.append((group, name, factor))
        group[name], self.are_set = group[name] * factor, True

    def is_overwritten(self, name: str) -> bool:
        """Return whether other code has set one of the replaced options of this name to another float."""
        for group, key, _, value in self._replaced:
            one = group.get(name) if key == name else value
            if one is not value and isinstance(one, float) and not _is_same(one, value):
                return True
        return False

    def restore(self) -> None:
        """Give all options their original values."""
        while self._replaced:
            group, name, original, _ = self._replaced.pop()
            if original is _MISSING:
                del group[name]
            else:
                group[name] = original
        while self._converted:
            group, name, factor = self._converted.pop()
            group[name] = group[name] / factor
        self.are_set = False

    def restore_after_failure(self) -> None:
        """Like `restore`, but keep values that the script has set. torch calls no hook after a step has raised."""
        self._replaced = [one for one in self._replaced if _is_same(one[0].get(one[1]), one[3])]
        self.restore()


def _is_same(one: Any, other: Any) -> bool:
    """Return whether two values are the same object or equal floats. Comparing tensors could wait for a GPU."""
    return one is other or (isinstance(one, float) and isinstance(other, float) and one == other)


def around_closure(
    args: tuple[Any, ...], kwargs: dict[str, Any], before: Callable[[], None], after: Callable[[], None]
) -> tuple[tuple[Any, ...], dict[str, Any]] | None:
    """Return the arguments of `step`, with a closure that also calls `before` and `after`; None if there is none.

    The closure is argument 1, after the optimizer, or a keyword. If it raises, `after` is not called.
    """
    is_named = "closure" in kwargs
    closure = kwargs["closure"] if is_named else args[1] if len(args) > 1 else None
    if not callable(closure) or isinstance(closure, torch.nn.Module):
        return None

    def wrapped(*own_args: Any, **own_kwargs: Any) -> Any:
        before()
        loss = closure(*own_args, **own_kwargs)
        after()
        return loss

    return (args, kwargs | {"closure": wrapped}) if is_named else ((args[0], wrapped, *args[2:]), kwargs)


class Scaler(Protocol):
    """Scales the rates of one optimizer during its step; see `rate/scaled_rate.py`."""

    optimizer: torch.optim.Optimizer

    def note_compiled(self) -> None:
        """Note that torch.compile runs the optimizer's step."""

    def begin_step(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Scale the rates. Return other arguments for `step`, or None to keep these."""

    def end_step(self) -> None:
        """Restore the rates."""


class Sampler(Protocol):
    """Reads the gradients of some steps; see `rate/gradient_sampler.py`."""

    is_due: bool

    def take(self, optimizer: torch.optim.Optimizer) -> None: ...


class StepHooks:
    """Calls back a node at three moments of each training step.

    `begin` is called before the first optimizer's step, `before` before the last one's, and `after` after that.
    `before` may change parameters, because by then no backward pass needs their earlier values. Earlier in the training
    step, one may: a GAN's generator has its backward pass after the critic's step.

    If `begin` returns True, the training step is a no-op: its optimizers run only their closures and hooks
    (`NoOpStep`), and `before` is not called.

    Each optimizer gets one hook before its step and one after it, as hiding a hook from torch.compile costs more than
    most of the work in it. The hooks do nothing in a forked process.
    """

    def __init__(
        self,
        optimizers: Sequence[torch.optim.Optimizer],
        before: Callable[[], None],
        after: Callable[[], object],
        *,
        begin: Callable[[], bool] = lambda: False,
        before_other: Callable[[], None] = lambda: None,
        after_other: Callable[[], None] = lambda: None,
        failed: Callable[[], None] = lambda: None,
        counted_index: int | None = None,
        check_optimizer: Callable[[torch.optim.Optimizer], None] | None = None,
        count_skipped: bool = False,
        scalers: Sequence[Scaler] = (),
        watch_closure: Callable[[tuple[Any, ...], dict[str, Any]], Any] = lambda *_: None,
        sampler: Sampler | None = None,
    ) -> None:
        """Register the hooks, which stay until `remove`.

        before_other: called in place of `before` for a no-op step, and for a step that does not end its training step.
        after_other: called in place of `after` for a step that does not end its training step, or that a `GradScaler`
        skips.
        failed: called if a hook raises.
        counted_index: see `StepCounter`.
        check_optimizer: called before each step of any optimizer in this process, whether or not it is among
            `optimizers`. It is not called for an optimizer that steps inside the step of one of `optimizers`.
        count_skipped: whether to count also the steps of fused optimizers that a `GradScaler` has skipped. Several
            ranks need this: each rank would notice a skipped step at another moment, and so end its training steps at
            other steps.
        scalers: each runs innermost around its optimizer's step, so that the callbacks see the unscaled rates.
        watch_closure: gets the arguments of a step that has any and is no no-op. Returns other arguments, or None.
        sampler: gets an optimizer before its step, which may change the gradients. If the step has a closure, which
            computes the gradients, it gets the optimizer after the step.
        """
        counted = None if counted_index is None else optimizers[counted_index]
        optimizers = list(dict.fromkeys(optimizers))  # a script may name an optimizer, and Accelerate's wrapper of it
        counted_index = None if counted is None else optimizers.index(counted)
        self._counter = (
            StepCounter(len(optimizers), counted_index, _replaced(optimizers)) if len(optimizers) > 1 else None
        )
        """None for a single optimizer, whose every step is a training step."""
        self._pid, self._failed = os.getpid(), failed
        self._begin = begin
        self._before, self._before_other = before, before_other
        self._running = RunningSteps(optimizers)
        self._after = after
        self._after_other = after_other
        self._check_optimizer = check_optimizer
        self._count_skipped = count_skipped
        self._watch_closure = watch_closure
        self._sampler, self._samples_after = sampler, False
        self._no_op = self._is_dry = False
        self._rates = StepOptions()
        """The learning rates that were set to 0 for the no-op step under way."""
        self._handles: list[Any] = []
        if check_optimizer is not None:
            of_others = except_for(list(optimizers), not_compiled(self._on_other_step))
            self._handles.append(register_optimizer_step_pre_hook(of_others))
        for ordinal, optimizer in enumerate(optimizers):
            scaler = next((one for one in scalers if one.optimizer is optimizer), None)
            if scaler is not None:
                self._handles.append(optimizer.register_step_pre_hook(_if_compiled(not_compiled(scaler.note_compiled))))
            no_op = NoOpStep(optimizer, [one for one in with_inner(optimizer)[1:] if one in optimizers])
            self._handles += [
                optimizer.register_step_pre_hook(not_compiled(self._pre_hook(ordinal, scaler, no_op))),
                optimizer.register_step_post_hook(not_compiled(self._post_hook(ordinal, scaler))),
            ]

    def remove(self) -> None:
        """Remove all hooks from the optimizers; may be called again."""
        for handle in self._handles:
            handle.remove()
        self._handles = []

    def _on_other_step(self, optimizer: torch.optim.Optimizer, *_: Any) -> None:
        """Pass an optimizer to `check_optimizer`, unless it steps inside the step of one of the node's optimizers."""
        if self._check_optimizer is not None and os.getpid() == self._pid and not self._running.has_any():
            try:
                self._check_optimizer(optimizer)
            except BaseException:
                self._failed()
                raise

    def _pre_hook(self, ordinal: int, scaler: Scaler | None, no_op: NoOpStep) -> Callable[..., Any]:
        """Return the hook that runs before each step of optimizer `ordinal`."""

        def on_pre_step(optimizer: torch.optim.Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
            if os.getpid() != self._pid:
                return None
            around = self._running.enter(ordinal)
            if ordinal in around:  # `super().step()`, if torch has given the base class its hooks, too
                return None
            try:
                if self._check_optimizer is not None and not around:
                    self._check_optimizer(optimizer)
                if self._rates.are_set and not around:
                    self._rates.restore_after_failure()
                for candidate in CALLING:  # what steps an optimizer is no scheduler
                    candidate.drop()
                if no_op.replaced:
                    no_op.restore()
                if self._counter is not None and around:
                    is_last = self._counter.nest(ordinal, around[0])
                else:
                    # A training step may begin at the end of a dry iteration, and go on in a real one.
                    turns_real = self._is_dry and not ITERATIONS.step_is_dry
                    if self._counter is None or not self._counter.under_way or turns_real:
                        self._no_op = self._begin()
                        self._is_dry = self._no_op and ITERATIONS.is_on and ITERATIONS.step_is_dry
                    is_last = self._counter is None or self._counter.completes(ordinal)
                if is_last and not self._no_op:
                    self._before()
                else:
                    self._before_other()
                if self._no_op:
                    no_op.begin()
                if ITERATIONS.is_on:
                    ITERATIONS.before_optimizer(optimizer, is_dry=self._is_dry)
            except BaseException:
                self._failed()
                raise
            changed = None
            if self._no_op and not ITERATIONS.is_on:  # a script that makes all its iterations sees all their rates
                self._zero_rates(optimizer)
                # A closure may read or set the rate.
                changed = around_closure(args, kwargs, self._rates.restore, lambda: self._zero_rates(optimizer))
            elif not self._no_op and (kwargs or args[1:]):
                changed = self._watch_closure(args, kwargs)
            if self._sampler is not None and self._sampler.is_due and not self._no_op:
                self._samples_after = any(map(callable, (*args[1:], *kwargs.values())))
                if not self._samples_after:
                    self._sampler.take(optimizer)
            if self._is_dry:
                return None
            return (scaler and scaler.begin_step(*(changed or (args, kwargs)))) or changed

        return on_pre_step

    def _zero_rates(self, optimizer: torch.optim.Optimizer) -> None:
        """Set the rates to 0 until a no-op step has ended, as a hook of the script may decay the weights by them."""
        for group in optimizer.param_groups:
            if group.get("lr") is not None:
                self._rates.set(group, "lr", group["lr"] * 0)

    def _post_hook(self, ordinal: int, scaler: Scaler | None) -> Callable[..., None]:
        """Return the hook that runs after each step of optimizer `ordinal`."""
        skipped = SkippedSteps()

        def on_post_step(optimizer: torch.optim.Optimizer, *_: Any) -> None:
            if os.getpid() != self._pid or ordinal in (around := self._running.leave()):
                return
            if scaler is not None and not self._is_dry:
                scaler.end_step()
            if ITERATIONS.is_on:
                ITERATIONS.after_optimizer(optimizer, is_dry=self._is_dry)
            if self._samples_after and self._sampler is not None:
                self._samples_after = False
                self._sampler.take(optimizer)
            if around:
                return
            if self._rates.are_set:
                self._rates.restore()
            try:
                keeps_place = self._counter is not None and ITERATIONS.is_on  # see `Iterations.count_skipped`
                counts = self._is_dry or keeps_place or self._count_skipped or skipped.counts(optimizer)
                if counts and (self._counter is None or self._counter.step(ordinal)):
                    if ITERATIONS.is_on:
                        ITERATIONS.step_ended()
                    self._after()
                else:
                    self._after_other()
            except BaseException:
                self._failed()
                raise

        return on_post_step


def except_for(optimizers: list[torch.optim.Optimizer], hook: Callable[..., None]) -> Callable[..., None]:
    """Return a hook for the steps of all optimizers that calls `hook`, unless the optimizer is in this list."""

    def on_step(optimizer: torch.optim.Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        for one in optimizers:
            if one is optimizer:
                return
        hook(optimizer, args, kwargs)

    return on_step


def _if_compiled(note: Callable[[], None]) -> Callable[..., None]:
    """Return a hook that calls `note` in a step that torch.compile runs. Only code that it traces can find that out."""

    def hook(*_: Any) -> None:
        if torch.compiler.is_compiling():
            note()

    return hook


def plain_optimizers(given: Any) -> list[torch.optim.Optimizer]:
    """Return the torch optimizers given to `join`, without the wrappers of Accelerate and Lightning.

    Raises `ConfigError` for an empty list, and for an object that is not an optimizer.
    """
    candidates = list(given) if isinstance(given, list | tuple) else [given]
    plain = [_unwrapped(candidate) for candidate in candidates]
    if not plain:
        raise ConfigError("join() was given no optimizer: pass the optimizer whose step() trains the model")
    return plain


def with_inner(optimizer: torch.optim.Optimizer) -> list[torch.optim.Optimizer]:
    """Return an optimizer and those that it wraps, as Lookahead and `ZeroRedundancyOptimizer` do."""
    parts = [optimizer]
    for part in parts:
        inner = (one for one in vars(part).values() if isinstance(one, torch.optim.Optimizer))
        parts += {id(one): one for one in inner if one not in parts}.values()
    return parts


def _unwrapped(candidate: Any) -> torch.optim.Optimizer:
    """Return the torch optimizer that `candidate` is or wraps. Raises `ConfigError` if there is none."""
    # Accelerate's wrapper is a subclass of Optimizer, but lacks the attributes that hooks need.
    if isinstance(candidate, torch.optim.Optimizer) and "_optimizer_step_pre_hooks" in vars(candidate):
        return candidate
    inner = getattr(candidate, "optimizer", None)
    if isinstance(inner, torch.optim.Optimizer) and inner is not candidate:
        return _unwrapped(inner)
    if type(candidate).__module__.startswith("torch.optim.") and isinstance(candidate, torch.optim.Optimizer):
        raise ConfigError(f"adpsgd-node cannot follow an optimizer: {lacks('torch', '_optimizer_step_pre_hooks')}")
    raise ConfigError(
        f"join() was given a {type(candidate).__name__} as optimizer: pass a torch.optim.Optimizer, or a list of them"
    )
