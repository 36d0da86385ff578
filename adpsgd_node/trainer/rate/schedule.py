"""Advance learning-rate schedules by the steps of the whole run, as if one machine made all of them."""

from __future__ import annotations

import functools
import math
import warnings
import weakref
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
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

from adpsgd_node.trainer.progress import Progress
from adpsgd_node.trainer.rate.override import give_back_type, override, plain_type

_COMPUTED = (LambdaLR, OneCycleLR, CyclicLR)
"""Schedulers that compute their rates from the step number alone; others change the last rate at every step."""

_SHORT = 0.9
"""A schedule that ends before this fraction of the run causes a warning."""

_rate_already_set: weakref.WeakSet[Optimizer] = weakref.WeakSet()
"""Optimizers whose rate `follow` has set, until a scheduler steps: a further schedule multiplies that rate."""

Scheduler = TypeVar("Scheduler")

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
        super().__init__(optimizer, lambda _: factor(node.progress.fraction))


@dataclass(frozen=True, slots=True)
class RunSteps:
    """Progress and length of a run, in steps of a single machine that makes all of them."""

    done: int
    length: int
    """0: not known."""
    guessed: bool = False
    """Whether the scheduler may turn out to count something else than steps."""


def run_steps(progress: Progress, samples: int | None) -> RunSteps | None:
    """Convert a run's progress from samples to steps; None while the run's length is not known, as without a target.

    samples: samples per step; None: the average of the run's steps so far.
    """
    if not progress.target_samples:
        return None
    if samples is not None:
        done, length = progress.samples // samples, progress.target_samples / samples
    elif progress.steps and progress.samples:
        done, length = progress.steps, progress.target_samples * progress.steps / progress.samples
    else:
        return None
    return RunSteps(done, math.ceil(length))


def follow(
    scheduler: Scheduler,
    where: Callable[[], RunSteps | None],
    fit: Fit | None = None,
    *,
    called: Callable[[], None] = lambda: None,
    restored: bool = True,
) -> Scheduler:
    """Advance a scheduler to the run's current step, now and at each of its `step()` calls; return it.

    It never goes back, nor beyond its last step. Without a target it counts its calls, as usual. `ReduceLROnPlateau`
    and `ProgressLR` are not changed. A scheduler that has made no step begins with its own initial rate, even if a
    checkpoint has restored another. Several schedulers of one optimizer multiply their factors, as in torch.

    fit: rebuilds the schedule for the length of the run in steps; called when that length changes.
    called: called at each `step()`, before `where`. restored: whether a checkpoint may have changed the rates.
    """
    plain = plain_scheduler(scheduler)
    if isinstance(plain, ProgressLR | ReduceLROnPlateau) or not isinstance(plain, LRScheduler):
        return scheduler
    give_back_type(plain)
    follower = _Follower(plain_type(plain).step, where, fit or fit_length, called)
    with _no_order_warning():
        if restored:
            _set_rates(plain)
        override(
            plain,
            step=lambda self, *given, **named: follower.step(self, *given, **named),
            catch_up=lambda self: follower.catch_up(self),
        )
        follower.catch_up(plain)
    return scheduler


def catch_up(scheduler: Any) -> None:
    """Advance a scheduler to the run's current step, without a call of `step()`. Only if `follow` was called for it."""
    plain = plain_scheduler(scheduler)
    if (move := getattr(plain, "catch_up", None)) is not None:
        _rate_already_set.discard(plain.optimizer)
        with _no_order_warning():
            move()


def catch_up_at_steps(scheduler: Any) -> None:
    """Call `catch_up` after each optimizer step, as the run's epochs end in the middle of this node's own."""
    plain = plain_scheduler(scheduler)
    if not hasattr(plain, "catch_up"):
        return
    followed = weakref.ref(plain)

    def look(*_: Any) -> None:
        if (one := followed()) is not None:
            catch_up(one)

    plain.optimizer.register_step_post_hook(torch.compiler.disable(look))  # type: ignore[no-untyped-call]


def plain_scheduler(scheduler: Any) -> Any:
    """Return the torch scheduler inside Accelerate's wrapper, or `scheduler` if it is not wrapped."""
    return getattr(scheduler, "scheduler", scheduler)


def fit_length(scheduler: Any, steps: int, warmup: int | None = None) -> None:
    """Rebuild a schedule of `transformers.optimization` for a run of `steps`; leave other schedules unchanged.

    warmup: number of warm-up steps, if it depends on the length; None: keep the present number.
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


class _Follower:
    """Replaces a scheduler's `step` by one that follows the run."""

    def __init__(
        self, step: Callable[..., None], where: Callable[[], RunSteps | None], fit: Fit, called: Callable[[], None]
    ) -> None:
        """step: the scheduler's original method. where: returns the run's current step. Others: see `follow`."""
        self._called = called
        self._step = step
        self._where = where
        self._fit = fit
        self._length: int | None = None
        self._warned = False

    def step(self, scheduler: Any, *given: Any, **named: Any) -> None:
        """Advance the scheduler to the run's current step; without a target, or with arguments, step as usual."""
        _rate_already_set.discard(scheduler.optimizer)
        if given or named:  # with arguments, the script chooses the step itself
            self._step(scheduler, *given, **named)
            return
        self._called()
        if (run := self._where()) is None:
            self._step(scheduler)
        else:
            self._go_to(scheduler, run)

    def catch_up(self, scheduler: Any) -> None:
        """Advance the scheduler to the run's current step, without a call of `step()`."""
        if (run := self._where()) is not None:
            self._go_to(scheduler, run)

    def _go_to(self, scheduler: Any, run: RunSteps) -> None:
        """Advance a scheduler to the run's current step; rebuild its schedule first if the run's length has changed."""
        reached = position(scheduler)
        if fitted := run.length not in (0, self._length):
            self._length = run.length
            self._fit(scheduler, run.length)
        if run.length and not self._warned and not run.guessed:
            self._warned = _warn_if_short(scheduler, run.length)
        goal = max(run.done, reached)
        goal = min(goal, _last_step(scheduler, run.length or goal))
        if isinstance(scheduler, _COMPUTED):
            if fitted or reached < goal:
                scheduler.last_epoch = goal - 1  # its next step computes the rate of step `goal`
                self._step(scheduler)
        else:
            for _ in range(position(scheduler), goal):
                self._step(scheduler)


def position(scheduler: Any) -> int:
    """Return how many steps a scheduler has made; a `ChainedScheduler` has no count, so that of its first part."""
    if isinstance(scheduler, ChainedScheduler):
        return position(scheduler._schedulers[0])
    return int(scheduler.last_epoch)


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
    """Return the steps for which a schedule was written, after which its rate may rise again; None: it has no end."""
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
        warnings.warn(
            f"the learning-rate schedule ends after {steps} of the {length} steps of this run, and the learning rate "
            f"then stays as it is. The schedule counts the steps of all nodes, so write it for {length} steps",
            RuntimeWarning,
            stacklevel=2,
        )
    return short


def _is_of_transformers(factor: Any) -> bool:
    return getattr(getattr(factor, "func", factor), "__module__", "").startswith("transformers.")


def _set_rates(scheduler: Any) -> None:
    """Set the optimizer's rates to those of the scheduler, as a checkpoint may have restored others.

    A scheduler created after such a restore took the restored rate for its initial one, so it repeats its initial step.
    """
    optimizer = scheduler.optimizer
    is_first = optimizer not in _rate_already_set  # else the rate includes the factors of other schedules
    _rate_already_set.add(optimizer)
    if position(scheduler) > 0:
        if is_first:
            write_rates(optimizer, scheduler.get_last_lr())
    elif is_first:
        write_rates(optimizer, _first_rates(scheduler))
        _begin_again(scheduler)
    elif [group["lr"] for group in optimizer.param_groups] != scheduler.get_last_lr():  # made before others changed it
        _begin_again(scheduler)


def write_rates(optimizer: Optimizer, rates: Iterable[Any]) -> None:
    """Set the learning rate of each group; a tensor is changed in place."""
    for group, rate in zip(optimizer.param_groups, rates, strict=False):
        if isinstance(group["lr"], torch.Tensor):
            group["lr"].fill_(rate)
        else:
            group["lr"] = rate


def _first_rates(scheduler: Any) -> list[Any]:
    """Return the initial learning rates, by which the schedule's factors are multiplied."""
    if isinstance(scheduler, ChainedScheduler):
        return _first_rates(scheduler._schedulers[0])
    if isinstance(scheduler, SequentialLR):  # its constructor reads `initial_lr`, which any of its parts may have set
        rates = _first_rates(scheduler._schedulers[0])
        groups = scheduler.optimizer.param_groups
        return [group.get("initial_lr", rate) for group, rate in zip(groups, rates, strict=False)]
    return list(scheduler.base_lrs)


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


@contextmanager
def _no_order_warning() -> Iterator[None]:
    """Suppress torch's warning that `scheduler.step()` came before `optimizer.step()`: other nodes made the steps."""
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", message=".*optimizer.step", category=UserWarning)
        yield
