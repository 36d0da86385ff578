"""Put a learning-rate scheduler where it would be on one machine that makes all steps of the run.

A scheduler's *position* is the number of `step()` calls that its state stands for. A `Follower` is the one way in which
schedulers are positioned. Its users differ mainly in `where`, the function that says how far the run is in the
scheduler's own unit, such as steps or epochs.

A scheduler moves forward by repeated calls of its own `step()`. To move backward, it returns to the state in which it
was first followed, and goes forward again from there. A scheduler that computes its rates from the position alone jumps
there directly.
"""

from __future__ import annotations

import copy
import functools
import math
import weakref
from collections.abc import Callable, Iterable
from contextvars import ContextVar
from typing import Any, Protocol, TypeVar

import torch
from torch.optim import Optimizer
from torch.optim.lr_scheduler import (
    ChainedScheduler,
    CyclicLR,
    LambdaLR,
    LRScheduler,
    OneCycleLR,
    ReduceLROnPlateau,
    SequentialLR,
)

from adpsgd_node.core.loop.steps import RunSteps as RunSteps
from adpsgd_node.system.patches import Patch
from adpsgd_node.trainer.compiler import not_compiled
from adpsgd_node.trainer.progress import Progress
from adpsgd_node.trainer.rate.override import override, plain_type
from adpsgd_node.trainer.reporting.warning import warn

_COMPUTED = (LambdaLR, OneCycleLR, CyclicLR)
"""Schedulers that compute their rates from the position alone, and so can jump. Others build on the previous rate."""
_SHORT = 0.9
"""A schedule that ends before this fraction of the run causes a warning."""
_FRACTIONS = 10**9
"""Number of positions into which a `ProgressLR` divides the run, as a position must be an integer."""
_TOGETHER = "_adpsgd_followers"
"""Attribute in which an optimizer keeps the followers of its schedulers, until the script calls one of them."""

_moving = ContextVar("moving", default=False)
"""Whether a follower is moving its scheduler. Any scheduler that is called meanwhile makes a plain step."""

Scheduler = TypeVar("Scheduler")
Where = Callable[[], RunSteps | None]
"""Returns the position that a scheduler should have, and the run's length; None if each `step()` is to count once."""
Fit = Callable[[Any, int], None]
"""Rebuilds a scheduler for a run of the given number of steps."""


class HasProgress(Protocol):
    """What a schedule needs of the node that `join` returns."""

    @property
    def progress(self) -> Progress: ...


class ProgressLR(LambdaLR):
    """Sets each group's learning rate to its initial one times `factor(node.progress.fraction)` at each `step()`.

    A node that joins late or restarts has the others' factor after one `step()`. Without a target the fraction is 0.
    """

    def __init__(self, optimizer: Optimizer, node: HasProgress, factor: Callable[[float], float]) -> None:
        super().__init__(optimizer, lambda step: factor(step / _FRACTIONS))
        Follower(self, lambda: RunSteps(round(node.progress.fraction * _FRACTIONS), 0)).catch_up()


def run_steps(progress: Progress, samples: int) -> RunSteps | None:
    """Convert a run's progress and target to steps or epochs of `samples` samples each; None without a target."""
    target = progress.weighted_target
    return RunSteps(progress.weighted_samples // samples, math.ceil(target / samples)) if target else None


def follow(scheduler: Scheduler, where: Where, fit: Fit | None = None) -> Scheduler:
    """Move a scheduler of torch to the run's position, at once and at each of its `step()` calls; return the scheduler.

    The scheduler never goes beyond its last step, nor back before its present position. A scheduler that has made no
    step begins with its own initial rate, even if a checkpoint has restored another rate. Several schedulers of one
    optimizer multiply their factors, as in torch. `ReduceLROnPlateau` and `ProgressLR` are left as they are.

    fit: rebuilds the schedule for the length of the run in steps, whenever that length changes; by default
        `fit_length`.
    """
    plain = plain_scheduler(scheduler)
    if isinstance(plain, LRScheduler) and not isinstance(plain, ProgressLR | ReduceLROnPlateau):
        Follower(plain, where, fit or fit_length).rewind()
    return scheduler


def follower_of(scheduler: Any) -> Follower | None:
    """Return the object that positions a scheduler; None if the scheduler is not followed."""
    return getattr(plain_scheduler(scheduler), "adpsgd_follower", None)


def is_moving() -> bool:
    """Return whether a follower is calling its scheduler."""
    return _moving.get()


def catch_up(scheduler: Any) -> None:
    """Move a followed scheduler to the run's position, without waiting for the script to call `step()`."""
    if (follower := follower_of(scheduler)) is not None:
        follower.catch_up()


def catch_up_at_steps(scheduler: Any) -> None:
    """Call `catch_up` after each optimizer step, as an epoch of the run may end in the middle of this node's own."""
    if (follower := follower_of(scheduler)) is not None:
        followed = weakref.ref(follower.scheduler)  # the hook must not keep a replaced scheduler alive
        hook = not_compiled(lambda *_: catch_up(followed()))
        follower.scheduler.optimizer.register_step_post_hook(hook)


def plain_scheduler(scheduler: Any) -> Any:
    """Return the torch scheduler inside Accelerate's wrapper, or `scheduler` if it is not wrapped."""
    return scheduler if isinstance(scheduler, LRScheduler) else getattr(scheduler, "scheduler", scheduler)


def fit_length(scheduler: Any, steps: int, warmup: int | None = None) -> None:
    """Rebuild a schedule of `transformers.optimization` for a run of `steps`; leave other schedules unchanged.

    warmup: the new number of warm-up steps, if it depends on the length; None keeps the present number.
    """
    for index, factor in enumerate(getattr(scheduler, "lr_lambdas", ())):
        if not isinstance(factor, functools.partial) or not _is_of_transformers(factor):
            continue
        given = dict(factor.keywords)
        if warmup is not None and "num_warmup_steps" in given:
            given["num_warmup_steps"] = warmup
        if "num_training_steps" in given:
            given["num_training_steps"] = steps
        if "num_stable_steps" in given:  # between a warm-up and a decay
            given["num_stable_steps"] = max(0, steps - given["num_warmup_steps"] - given["num_decay_steps"])
        scheduler.lr_lambdas[index] = functools.partial(factor.func, *factor.args, **given)


def has_own_factors(scheduler: Any) -> bool:
    """Return whether a scheduler uses functions of the user, which cannot be rebuilt for another length."""
    factors = getattr(plain_scheduler(scheduler), "lr_lambdas", ())
    return not all(_is_of_transformers(factor) for factor in factors)


class Follower:
    """Replaces the `step()` of one scheduler by a method that moves the scheduler to the run's position."""

    def __init__(
        self, scheduler: Any, where: Where, fit: Fit | None = None, called: Callable[[], None] | None = None
    ) -> None:
        """Take over the `step()` of `scheduler`, without moving the scheduler yet.

        fit: rebuilds the schedule when the run's length changes; None if the schedule is to stay as written.
        called: told of each `step()` of the script, before `where` is asked.
        """
        self.scheduler = scheduler
        self.called = called
        self._where = where
        self.fit = fit
        self._step = functools.partial(plain_type(scheduler).step, scheduler)
        """The scheduler's original `step()`."""
        self._length = 0
        """The length of the run for which the schedule was last rebuilt; 0 if it never was."""
        self._warned = False
        self._jumps = isinstance(scheduler, _COMPUTED)
        self._may_end = isinstance(scheduler, OneCycleLR | SequentialLR | ChainedScheduler)
        """Whether `_last_step` may come before the run's end."""
        self._has_count = isinstance(scheduler, LRScheduler) and not isinstance(scheduler, ChainedScheduler)
        self._remember()
        self._optimizer_fields = vars(getattr(scheduler, "optimizer", scheduler))
        # torch warns if a scheduler steps before its optimizer has. Here, other nodes have made those optimizer steps.
        self._optimizer_fields["_opt_called"] = True
        self._together: list[Follower] = self._optimizer_fields.setdefault(_TOGETHER, [])
        """Followers whose schedulers multiply the same rates, this one included."""
        self._together[:] = [*(other for other in self._together if other.scheduler is not scheduler), self]
        override(
            scheduler, Patch.SCHEDULER, step=lambda _, *args, **kwargs: self.step(*args, **kwargs), adpsgd_follower=self
        )

    def step(self, *args: Any, **kwargs: Any) -> None:
        """Handle the script's call of `step()`. A call with arguments chooses its own position, and is passed on."""
        if _moving.get() or ((args or kwargs) and any(value is not None for value in (*args, *kwargs.values()))):
            self._step(*args, **kwargs)
            return
        if _TOGETHER in self._optimizer_fields:  # a scheduler that is made from here on replaces this one
            del self._optimizer_fields[_TOGETHER]
        if self.called is not None:
            self.called()
        if (run := self._where()) is None:
            self._step()
        else:
            self._go_to(run)

    def catch_up(self) -> None:
        """Move the scheduler to the run's position, without waiting for the script to call `step()`."""
        if (run := self._where()) is not None:
            self._go_to(run)

    @property
    def was_moved(self) -> bool:
        """Whether the script has moved the scheduler after this follower last did."""
        return position(self.scheduler) != self._seen

    @property
    def positions(self) -> tuple[int, int]:
        """Where this follower has moved the scheduler, and what the scheduler reported then; see `_remember`."""
        return self._at, self._seen

    @positions.setter
    def positions(self, positions: tuple[int, int]) -> None:
        self._at, self._seen = positions
        if self._at:  # as after the script's first call
            self._optimizer_fields.pop(_TOGETHER, None)

    def rewind(self) -> None:
        """Put the optimizer's schedulers and rates back to where they were first followed, then catch up."""
        token = _moving.set(True)
        try:
            for follower in self._together:
                follower._restore(sets_rates=follower is self._together[0])
                follower.catch_up()
        finally:
            _moving.reset(token)

    def _remember(self) -> None:
        """Note the scheduler's present state as the earliest that it can return to.

        `_first` is the position of that state. `_at` is the position to which this follower has moved the scheduler,
        and `_seen` is what the scheduler itself reported then, by which `_go_to` notices a move by the script.
        """
        self._first = self._at = self._seen = position(self.scheduler)
        self._states = [(part, _copied(vars(part))) for part in parts_of(self.scheduler)]

    def _restore(self, *, sets_rates: bool) -> None:
        """Return the scheduler to the remembered state.

        sets_rates: also reset the optimizer's rates, which drops the factors that other schedulers have applied.
        """
        scheduler, self._at, self._seen = self.scheduler, self._first, self._first
        for part, state in self._states:
            vars(part).update(_copied(state))
        if isinstance(scheduler, LRScheduler):
            if sets_rates:
                write_rates(scheduler.optimizer, scheduler.get_last_lr() if self._first else _first_rates(scheduler))
            if not self._first:  # the scheduler may have taken a checkpoint's rate for its initial rate
                _begin_again(scheduler)

    def _rebuild(self, length: int) -> None:
        """Rebuild the schedule for another length of the run."""
        assert self.fit is not None, "else the length does not matter"
        self._length, before = length, position(self.scheduler)
        self.fit(self.scheduler, length)
        if position(self.scheduler) != before or before == self._first:  # it is a new schedule, or has not moved yet
            self._remember()

    def _go_to(self, run: RunSteps) -> None:
        """Move the scheduler to a position; rebuild its schedule first if the run's length has changed."""
        scheduler = self.scheduler
        present = int(scheduler.last_epoch) if self._has_count else position(scheduler)
        if present != self._seen:  # the script has moved it, or loaded its state
            self._at = present
        goal, length = run.done if run.done > self._first else self._first, run.length if self.fit else 0
        if fitted := length not in (0, self._length):
            self._rebuild(length)
        if length and not self._warned and not run.guessed:
            self._warned = _warn_if_short(scheduler, length)
        if length or self._may_end:
            goal = min(goal, _last_step(scheduler, length or goal))
        if not self._jumps and goal < self._at and self._first < self._at:
            self.rewind()
            return
        token = _moving.set(True)
        try:
            if not self._jumps:
                for _ in range(self._at, goal):  # not by `last_epoch`, which a wrapper may leave to an inner scheduler
                    self._step()
            elif fitted or goal != self._at:
                scheduler.last_epoch = goal - 1  # its next step computes the rate of step `goal`
                self._step()
        finally:
            _moving.reset(token)
        self._at, self._seen = goal, int(scheduler.last_epoch) if self._has_count else position(scheduler)


def parts_of(scheduler: Any) -> list[Any]:
    """Return a scheduler and the schedulers of torch inside it, such as the one that follows a warm-up."""
    parts = [scheduler]
    for part in parts:
        values = (one for value in vars(part).values() for one in (value if type(value) in (list, tuple) else [value]))
        parts += {id(one): one for one in values if isinstance(one, LRScheduler) and one not in parts}.values()
    return parts


def _copied(fields: dict[str, Any]) -> dict[str, Any]:
    """Copy a scheduler's fields, and the lists among them, which a step may change in place.

    A deep copy would copy the optimizer and the model's parameters too.
    """
    return {name: copy.copy(value) if type(value) is list else value for name, value in fields.items()}


def position(scheduler: Any) -> int:
    """Return how many steps a scheduler has made; 0 if it is not a scheduler of torch.

    A `ChainedScheduler` keeps no count, so that of its first part is returned.
    """
    if isinstance(scheduler, ChainedScheduler):
        return position(scheduler._schedulers[0])
    return int(scheduler.last_epoch) if isinstance(scheduler, LRScheduler) else 0


def _last_step(scheduler: Any, length: int) -> int:
    """Return the last step of a schedule in a run of `length` steps; beyond it, `step()` may raise or the rate rise."""
    if isinstance(scheduler, OneCycleLR):
        return int(scheduler.total_steps) - 1
    if isinstance(scheduler, SequentialLR):
        begins = int(scheduler._milestones[-1]) if scheduler._milestones else 0
        return begins + _last_step(scheduler._schedulers[-1], length)
    if isinstance(scheduler, ChainedScheduler):
        return min(_last_step(one, length) for one in scheduler._schedulers)
    return length


def planned_steps(scheduler: Any) -> int | None:
    """Return the number of steps for which a schedule was written, or None if the schedule has no end.

    Beyond that number, the rate may rise again, as that of a cosine does.
    """
    if isinstance(scheduler, SequentialLR):
        last = planned_steps(scheduler._schedulers[-1])
        return None if last is None else last + int(scheduler._milestones[-1] if scheduler._milestones else 0)
    factors = [getattr(factor, "keywords", {}) for factor in getattr(scheduler, "lr_lambdas", ())]
    ends = [getattr(scheduler, name, None) for name in ("T_max", "total_steps")]
    return next((int(end) for end in (*ends, *(given.get("num_training_steps") for given in factors)) if end), None)


def _warn_if_short(scheduler: Any, length: int) -> bool:
    """Warn if a schedule ends long before the run of `length` steps; return whether it does."""
    steps = _last_step(scheduler, length) + 1
    if short := steps < _SHORT * length:
        warn(
            f"the learning-rate schedule ends after {steps} of the {length} steps of this run, and the learning rate "
            f"then stays as it is. The schedule counts the steps of all nodes, so write it for {length} steps"
        )
    return short


def _is_of_transformers(factor: Any) -> bool:
    return getattr(getattr(factor, "func", factor), "__module__", "").startswith("transformers.")


def write_rates(optimizer: Optimizer, rates: Iterable[Any]) -> None:
    """Set the learning rate of each group; a tensor is changed in place."""
    for group, rate in zip(optimizer.param_groups, rates, strict=False):
        if isinstance(group["lr"], torch.Tensor):
            group["lr"].fill_(rate)
        else:
            group["lr"] = rate


def _first_rates(scheduler: Any) -> list[Any]:
    """Return the initial learning rates, by which the schedule's factors are multiplied."""
    rates = next(part.base_lrs for part in parts_of(scheduler) if hasattr(part, "base_lrs"))
    if not isinstance(scheduler, SequentialLR):
        return list(rates)
    # Its constructor reads `initial_lr`, which any of its parts may have set.
    return [group.get("initial_lr", rate) for group, rate in zip(scheduler.optimizer.param_groups, rates, strict=False)]


def _begin_again(scheduler: Any) -> None:
    """Repeat the initial step of torch's constructors, starting from the optimizer's present rates."""
    if isinstance(scheduler, ChainedScheduler | SequentialLR):
        first = scheduler._schedulers[:1] if isinstance(scheduler, SequentialLR) else scheduler._schedulers
        for inner in first:
            _begin_again(inner)
        scheduler._last_lr = first[-1].get_last_lr()
    else:
        scheduler.last_epoch = -1
        scheduler._initial_step()
