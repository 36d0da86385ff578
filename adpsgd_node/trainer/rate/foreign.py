"""Recognize schedulers that are of no class of torch by what they do, and move them to the run's position.

A *candidate* is an object that holds one of the script's optimizers, and has a `step()` without arguments. That also
describes trainers and wrappers of optimizers, so a candidate is never called as a test. The script's own calls are
watched instead. A candidate is a scheduler if such a call, within a pass,

- writes an option of the optimizer's groups, such as the rate,
- changes neither weights nor gradients, and calls nothing that follows the run already, and
- has returned before the optimizer's next step. A wrapper that accumulates gradients steps only in some of its calls.

From then on, each call of the script stands for as many calls as one machine would have made. Nothing is known of such
a scheduler's state, so it never goes back. A scheduler of epochs needs no help, as each node has a pass for each epoch.
"""

from __future__ import annotations

import contextlib
import dis
import functools
import inspect
from collections.abc import Callable, Iterable, Iterator, Sequence
from types import ModuleType
from typing import Any

from torch import nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from adpsgd_node.core.loop.passes import Run
from adpsgd_node.core.loop.scheduler_calls import SchedulerCalls
from adpsgd_node.core.loop.steps import Steps
from adpsgd_node.system.patches import Patch
from adpsgd_node.trainer.compiler import not_compiled
from adpsgd_node.trainer.hooks.hook import CALLING as CALLING
from adpsgd_node.trainer.rate.override import give_back_type, override, plain_type
from adpsgd_node.trainer.rate.schedule import follower_of, is_moving, parts_of, write_rates
from adpsgd_node.trainer.training import Restored

MAX_DEPTH = 3
"""Most references that lead from a candidate to its optimizer, through wrappers and lists."""
MAX_ITEMS = 64
"""Longest list or dict in which an optimizer is looked for."""
NEAR_END = 0.95
"""Fraction of the run from which an error of a scheduler is taken for the end of its schedule."""
UNPROVEN_CALLS = 20
"""Calls after which a candidate is named in a warning, if its code sets a rate, but has not done so yet."""


def may_be_scheduler(kind: type) -> bool:
    """Return whether a class is a scheduler of torch, or else has a method `step` that needs no argument."""
    bases = type.__getattribute__(kind, "__mro__")  # a metaclass may run code for other ways to ask
    step = next((vars(one)["step"] for one in bases if "step" in vars(one)), None)
    if not inspect.isfunction(step) or Optimizer in bases or nn.Module in bases:
        return False
    if LRScheduler in bases:
        return True
    try:
        inspect.signature(step).bind(None)
    except (TypeError, ValueError):
        return False
    return not kind.__module__.startswith(("adpsgd_node.", "torch."))


class ForeignSchedulers:
    """The candidates of one script."""

    def __init__(
        self,
        optimizers: Sequence[Optimizer],
        restored: Restored,
        steps: Steps,
        run: Callable[[], Run],
        known: Iterable[SchedulerCalls],
    ) -> None:
        """known: a live view of the calls of the schedulers that `Rates` follows itself."""
        self._known = known
        self.optimizers, self.restored, self.steps, self.run = optimizers, restored, steps, run
        self.called: list[Candidate] = []
        """The unproven candidates that the script has called since the last optimizer step, in that order."""
        self.followed: list[Candidate] = []
        self._seen: list[Candidate] = []
        self._rates: list[Any] = []
        """The rates after the latest call of a scheduler."""

    @property
    def unproven(self) -> bool:
        """Whether a scheduler has yet to show how often the script calls it."""
        return any(one.writes and one.calls.within_passes and not one.calls.measured for one in self.called)

    @property
    def groups(self) -> list[dict[str, Any]]:
        return [group for optimizer in self.optimizers for group in optimizer.param_groups]

    def watch(self, things: Sequence[Any]) -> bool:
        """Watch the candidates among objects whose class `may_be_scheduler`; return whether one of them is new."""
        targets = {id(one) for one in (*self.optimizers, *self.groups)}
        known = {id(one.thing) for one in self._seen}
        for thing in things:
            is_new = id(thing) not in known and _holds(thing, targets, MAX_DEPTH)
            if is_new and not parts_of(thing)[1:] and follower_of(thing) is None:
                with contextlib.suppress(TypeError, AttributeError):  # its class cannot be changed
                    self._seen.append(Candidate(thing, self))
        return len(self._seen) > len(known)

    def before_step(self) -> list[Any]:
        """Follow the candidates that have proven to be schedulers, and return those that deserve a warning."""
        called, self.called = [one for one in self.called if not one.is_dropped], []
        # A library's schedulers share their `step`, and one that begins after a warm-up writes nothing until then.
        proven = {one.own_step for one in (*self.followed, *called) if one.writes}
        new = [one for one in called if one.own_step in proven and one.calls.within_passes]
        if len(self.optimizers) > 1:  # a candidate may yet step a later optimizer of this round
            new = [one for one in new if one.first_step < self.steps.tried]
        if new and not self.followed and any(one.missing_calls() for one in new):
            self._undo_checkpoint(new[0].first_rates)
        for one in new:
            self.followed.append(one)
            one.follow()
        idle = (one for one in called if one not in new and one.calls.within_passes >= UNPROVEN_CALLS)
        return [one.thing for one in idle if one.sets_rate]

    def activity(self) -> list[object]:
        """Return values that change with a backward pass, a write to the weights, or a call of a known scheduler."""
        ends = [one for group in self.groups for one in (*group["params"][:1], *group["params"][-1:])]
        versions = [None if part is None else part._version for one in ends for part in (one, one.grad)]
        return [self.steps.passes.clock, *versions, *(calls.within_passes + calls.visits for calls in self._known)]

    def note_rates(self) -> None:
        self._rates = [group.get("lr") for group in self.groups]

    def has_set_rates(self) -> bool:
        """Return whether the present rates are those that a followed scheduler has set."""
        return bool(self._rates) and all(
            one.get("lr") is rate for one, rate in zip(self.groups, self._rates, strict=False)
        )

    def _undo_checkpoint(self, first_rates: list[list[Any]]) -> None:
        """Take the decay in the node's checkpoint out of the rates, as the schedulers are about to repeat it."""
        if self.restored.by_script or any(one.is_restored or one.calls.has_offset for one in self._seen if one.writes):
            return
        for optimizer, initial, first in zip(self.optimizers, self.restored.rates, first_rates, strict=False):
            rates = zip(optimizer.param_groups, initial, first, strict=False)
            write_rates(optimizer, [own * (group["lr"] / then if then else 1) for group, own, then in rates])


class Candidate:
    """Replaces the `step()` of one object: first to watch its calls, and then to repeat them."""

    def __init__(self, thing: Any, script: ForeignSchedulers) -> None:
        """Raises `TypeError` or `AttributeError` for an object whose class cannot be changed."""
        self.thing, self._script = thing, script
        self.own_step = plain_type(thing).step
        self.sets_rate = _has_assignment_to_rate(self.own_step)
        self.is_restored = any(thing is one for one in script.restored.objects)
        self.writes = self.is_followed = self.is_dropped = self._has_ended = False
        self.first_rates: list[list[Any]] = []
        """Each optimizer's rates before the first call."""
        self.first_step = 0
        """The script's steps before the first call."""
        self._position = self._watched_calls = 0
        self._result: Any = None
        self._noting = contextlib.ExitStack()
        # The script may have resumed the scheduler. Only the first call shows which attribute has its position.
        self._numbers = {name: value for name, value in vars(thing).items() if type(value) is int}
        self._calls_from = {
            start: SchedulerCalls(script.steps, script.run(), own_position=None if self.is_restored else start)
            for start in {0, *self._numbers.values()}
        }
        self.calls = self._calls_from[0]

        @functools.wraps(self.own_step)
        def step(this: Any, *args: Any, **kwargs: Any) -> Any:
            if this is thing and not self.is_dropped and all(one is None for one in (*args, *kwargs.values())):
                return self._on_call()
            return self.own_step(this, *args, **kwargs)

        override(thing, Patch.SCHEDULER, step=not_compiled(step))
        self._kind = type(thing)

    def drop(self) -> None:
        """Leave the object alone from here on."""
        self.is_dropped, self.is_followed = True, False
        self._noting.close()
        if type(self.thing) is self._kind:
            give_back_type(self.thing)

    def follow(self) -> None:
        """Make the calls that the scheduler lacks, and do so at each further call of the script."""
        self.is_followed = True
        for _ in range(self.missing_calls()):
            if self.is_dropped or self._has_ended:
                break
            try:
                self._call()
            except (LookupError, StopIteration, ValueError, ArithmeticError, AssertionError):
                # The position is an estimate, so it may lie just beyond the last entry of a table of rates.
                run, is_ahead = self._script.run(), self._position >= self.calls.within_passes
                if not is_ahead or run.progress < NEAR_END * run.target:
                    raise
                self._has_ended = True
        self._script.note_rates()

    def missing_calls(self) -> int:
        """Return how many more calls one machine would have made by now."""
        if (run := self.calls.where(self._script.run())) is None:
            return 1
        # Beyond the run's end, a falling rate may be negative.
        goal = min(run.done, run.length) if run.length and not self.calls.has_offset else run.done
        return max(0, goal - self._position)

    def _on_call(self) -> Any:
        if is_moving() or any(one.is_followed for one in CALLING) or (self._script.steps.detached and not self.writes):
            self.drop()
            return self.own_step(self.thing)
        if self.is_followed:
            self.calls.called(self._script.run())
            self.follow()
        else:
            self._watch_call()
        for outer in CALLING if self.writes else ():
            outer.drop()
        return self._result

    def _call(self) -> None:
        CALLING.append(self)
        try:
            self._result = self.own_step(self.thing)
        finally:
            CALLING.pop()
        self._position += 1

    def _watch_call(self) -> None:
        """Make the script's call, and note what it does."""
        script = self._script
        before, activity = [(group, dict(group)) for group in script.groups], script.activity()
        if not self._watched_calls:
            self.first_step = script.steps.tried
            self.first_rates = [[1 * (group.get("lr") or 0) for group in one.param_groups] for one in script.optimizers]
        is_first_of_step = self not in script.called
        script.called += [self] * is_first_of_step
        with self._noting:
            if is_first_of_step and self.calls.within_passes == 1 and not self.writes:
                self._noting.enter_context(self._noting_writes())
            self._call()
        self.writes |= any(group.get(name) is not value for group, old in before for name, value in old.items())
        if not self._watched_calls:
            self._find_position()
        self._watched_calls += 1
        if script.activity() != activity:
            self.drop()
        elif not self.is_dropped:
            self.calls.called(script.run())

    def _find_position(self) -> None:
        """Take the attribute that the first call has raised by 1 for the scheduler's position."""
        fields = {name: value for name, value in vars(self.thing).items() if type(value) is int}
        counts = [value for name, value in self._numbers.items() if fields.get(name) == value + 1]
        if not counts and (self._script.restored.by_script or self.is_restored):
            self.drop()  # it may have any position
        elif (start := max(counts, default=0)) > 1:  # a new scheduler may count from 1
            self.calls, self._position = self._calls_from[start], start + 1

    @contextlib.contextmanager
    def _noting_writes(self) -> Iterator[None]:
        """Notice also an assignment that keeps the rate, as a schedule of steps makes until its first milestone."""
        lists = [optimizer.param_groups for optimizer in self._script.optimizers]
        for groups in lists:
            groups[:] = [one if isinstance(one, _NotingGroup) else _NotingGroup(one) for one in groups]
        try:
            yield
        finally:
            for groups in lists:
                self.writes |= any(getattr(one, "is_written", False) for one in groups)
                groups[:] = [getattr(one, "group", one) for one in groups]


class _NotingGroup(dict[str, Any]):
    """Stands for a parameter group during one call, and passes each assignment on to that group."""

    def __init__(self, group: dict[str, Any]) -> None:
        super().__init__(group)
        self.group, self.is_written = group, False

    def __setitem__(self, name: str, value: Any) -> None:
        self.update({name: value})

    def update(self, *args: Any, **kwargs: Any) -> None:
        super().update(*args, **kwargs)
        self.group.update(self)
        self.is_written = True

    def __reduce__(self) -> Any:
        return dict, (self.group,)


def _holds(thing: Any, targets: set[int], depth: int) -> bool:
    """Return whether at most `depth` references lead from `thing` to an object whose `id` is among `targets`."""
    if id(thing) in targets or not depth:
        return id(thing) in targets
    parts: Any = ()
    if type(thing) in (list, tuple, dict):
        parts = () if len(thing) > MAX_ITEMS else thing.values() if type(thing) is dict else thing
    elif not issubclass(type(thing), type | ModuleType | nn.Module):
        with contextlib.suppress(AttributeError, TypeError):
            parts = object.__getattribute__(thing, "__dict__").values()
    return any(_holds(part, targets, depth - 1) for part in list(parts))


def _has_assignment_to_rate(function: Callable[..., Any]) -> bool:
    """Return whether a function's code has the key "lr", and assigns to an item on the same line."""
    code = [(one.positions and one.positions.lineno, one) for one in dis.get_instructions(inspect.unwrap(function))]
    with_key = {line for line, one in code if one.opname == "LOAD_CONST" and one.argval == "lr"}
    return any(line in with_key for line, one in code if one.opname == "STORE_SUBSCR")
