"""Run a node's work in hooks around `optimizer.step()`, so that any loop or framework that calls it can be used.

The hooks also decide what counts as one step of the node. The steps of several optimizers form one *round*
(`StepCounter`), and a step that a `GradScaler` has skipped does not count (`SkippedSteps`).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch.optim.optimizer import register_optimizer_step_pre_hook

from adpsgd_node.errors import ConfigError
from adpsgd_node.trainer.skipped_steps import SkippedSteps

MAX_STEPS_WITHOUT_OTHERS = 100
"""Steps that one optimizer may make in a round before the optimizers that have made none count as idle."""

_MISSING = object()


class StepCounter:
    """Groups the steps of several optimizers into rounds. A round ends once each optimizer has stepped, in any order.

    An optimizer that the script has stopped using would keep a round open for good. So after `MAX_STEPS_WITHOUT_OTHERS`
    steps of another optimizer it counts as idle, and rounds end without it until it steps again.
    """

    def __init__(self, size: int, counted_index: int | None = None) -> None:
        """Count the steps of `size` optimizers.

        counted_index: index of the only optimizer whose steps end a round; None if a round waits for all optimizers.
        """
        self._size = size
        self._counted_index = counted_index
        self._steps: dict[int, int] = {}
        """Steps in this round, by the optimizer's index."""
        self._idle: set[int] = set()
        """Indices of the optimizers that a round does not wait for, until they step again."""

    @property
    def under_way(self) -> bool:
        """Whether an optimizer has stepped since the last round ended."""
        return bool(self._steps)

    def completes(self, ordinal: int) -> bool:
        """Return whether the next step of optimizer `ordinal` ends the round."""
        if self._counted_index is not None:
            return ordinal == self._counted_index
        waited = self._steps.get(ordinal, 0) >= MAX_STEPS_WITHOUT_OTHERS
        return waited or len({ordinal, *self._steps, *self._idle}) == self._size

    def step(self, ordinal: int) -> bool:
        """Record a step of optimizer `ordinal`; return whether it ends the round."""
        complete = self.completes(ordinal)
        self._steps[ordinal] = self._steps.get(ordinal, 0) + 1
        self._idle.discard(ordinal)
        if complete:
            self._idle = set(range(self._size)) - self._steps.keys()
            self._steps.clear()
        return complete


class StepOptions:
    """Options of parameter groups that have other values only while an optimizer makes its step.

    A value is replaced, and never changed in place: a tensor may be the rate of several groups and optimizers.
    """

    def __init__(self) -> None:
        self._replaced: list[tuple[dict[str, Any], str, Any, Any]] = []
        """The group, the option's name, its original value, and its value in the step."""
        self._converted: list[tuple[dict[str, Any], str, float]] = []

    def set(self, group: dict[str, Any], name: str, value: Any) -> None:
        """Replace or add an option until `restore`."""
        self._replaced.append((group, name, group.get(name, _MISSING), value))
        group[name] = value

    def convert(self, group: dict[str, Any], name: str, factor: float) -> None:
        """Multiply a value that the step updates; `restore` divides the updated value by the same factor."""
        self._converted.append((group, name, factor))
        group[name] = group[name] * factor

    def is_overwritten(self, name: str) -> bool:
        """Return whether other code has set one of the replaced options of this name to another float."""
        present = ((group.get(name), value) for group, key, _, value in self._replaced if key == name)
        return any(isinstance(one, float) and not _is_same(one, value) for one, value in present)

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

    def restore_after_failure(self) -> None:
        """Like `restore`, but keep values that the script has set. torch calls no hook after a step has raised."""
        if self._replaced or self._converted:
            self._replaced = [one for one in self._replaced if _is_same(one[0].get(one[1]), one[3])]
            self.restore()


def _is_same(one: Any, other: Any) -> bool:
    """Return whether two values are the same object or equal floats. Comparing tensors could wait for a GPU."""
    return one is other or (isinstance(one, float) and isinstance(other, float) and one == other)


def around_closure(
    given: tuple[Any, ...], named: dict[str, Any], before: Callable[[], None], after: Callable[[], None]
) -> tuple[tuple[Any, ...], dict[str, Any]] | None:
    """Return the arguments of `step`, with a closure that also calls `before` and `after`; None if there is none.

    The closure is argument 1, after the optimizer, or a keyword. If it raises, `after` is not called.
    """
    is_named = "closure" in named
    closure = named["closure"] if is_named else given[1] if len(given) > 1 else None
    if not callable(closure):
        return None

    def wrapped(*args: Any, **kwargs: Any) -> Any:
        before()
        loss = closure(*args, **kwargs)
        after()
        return loss

    return (given, named | {"closure": wrapped}) if is_named else ((given[0], wrapped, *given[2:]), named)


class StepHooks:
    """Calls back a node at three moments of each round of optimizer steps.

    `begin` is called before the first step of a round, `before` before the last step, and `after` after the last step.
    `before` may change parameters, because by then no backward pass needs their earlier values. Earlier in the round,
    one may: a GAN's generator has its backward pass after the critic's step.

    If `begin` returns True, the round is a no-op: its optimizers see no gradients and a learning rate of 0, so that
    they change nothing, and `before` is not called.
    """

    def __init__(
        self,
        optimizers: Sequence[torch.optim.Optimizer],
        before: Callable[[], None],
        after: Callable[[], object],
        *,
        begin: Callable[[], bool] = lambda: False,
        skipped: Callable[[], None] = lambda: None,
        counted_index: int | None = None,
        check_optimizer: Callable[[torch.optim.Optimizer], None] | None = None,
        count_skipped: bool = False,
    ) -> None:
        """Register the hooks, which stay until `remove`.

        skipped: called in place of `after` for a step that does not count, because a `GradScaler` has skipped one.
        counted_index: see `StepCounter`.
        check_optimizer: called before each step of any optimizer in this process, whether or not it is among
            `optimizers`. It is not called for an optimizer that steps inside the step of one of `optimizers`.
        count_skipped: whether to count also the steps of fused optimizers that a `GradScaler` has skipped. Several
            ranks need this: each rank would notice a skipped step at another moment, and so end its rounds at other
            steps.
        """
        self._round = StepCounter(len(optimizers), counted_index)
        self._begin = begin
        self._before = before
        self._after = after
        self._skipped = skipped
        self._check_optimizer = check_optimizer
        self._count_skipped = count_skipped
        self._stepping = self._no_op = False
        self._hidden: list[tuple[torch.Tensor, torch.Tensor]] = []
        """Each parameter with the gradient that was taken from it for the no-op step under way."""
        self._rates = StepOptions()
        """The learning rates that were set to 0 for the no-op step under way."""
        self._handles: list[Any] = []
        if check_optimizer is not None:
            self._handles.append(register_optimizer_step_pre_hook(not_compiled(self._on_any_step)))
        for ordinal, optimizer in enumerate(optimizers):
            self._handles += [
                optimizer.register_step_pre_hook(not_compiled(self._pre_hook(ordinal))),
                optimizer.register_step_post_hook(not_compiled(self._post_hook(ordinal))),
            ]

    def remove(self) -> None:
        """Remove all hooks from the optimizers; may be called again."""
        for handle in self._handles:
            handle.remove()
        self._handles = []

    def _on_any_step(self, optimizer: torch.optim.Optimizer, *_: Any) -> None:
        """Pass an optimizer to `check_optimizer`, unless it steps inside the step of one of the node's optimizers."""
        if self._check_optimizer is not None and not self._stepping:
            self._check_optimizer(optimizer)

    def _pre_hook(self, ordinal: int) -> Callable[..., Any]:
        """Return the hook that runs before each step of optimizer `ordinal`."""

        def on_pre_step(optimizer: torch.optim.Optimizer, given: tuple[Any, ...], named: dict[str, Any]) -> Any:
            self._rates.restore_after_failure()
            self._hidden = []
            if not self._round.under_way:
                self._no_op = self._begin()
            if not self._no_op and self._round.completes(ordinal):
                self._before()
            self._stepping = True
            if not self._no_op:
                return None
            self._disarm(optimizer)
            # A closure computes new gradients inside the step, and may read or set the rate.
            return around_closure(given, named, self._rates.restore, lambda: self._disarm(optimizer))

        return on_pre_step

    def _disarm(self, optimizer: torch.optim.Optimizer) -> None:
        """Set an optimizer's gradients to None and its rates to 0 until its step has ended, so that it does nothing."""
        for group in optimizer.param_groups:
            for parameter in group["params"]:
                if parameter.grad is not None:
                    self._hidden.append((parameter, parameter.grad))
                    parameter.grad = None
            # Some optimizers, such as the reference Muon, take a missing gradient for zero, and apply their momentum.
            if group.get("lr") is not None:
                self._rates.set(group, "lr", group["lr"] * 0)

    def _post_hook(self, ordinal: int) -> Callable[..., None]:
        """Return the hook that runs after each step of optimizer `ordinal`."""
        skipped = SkippedSteps()

        def on_post_step(optimizer: torch.optim.Optimizer, *_: Any) -> None:
            self._stepping = False
            for parameter, gradient in self._hidden:
                parameter.grad = gradient
            self._hidden = []
            self._rates.restore()
            if not (self._count_skipped or skipped.counts(optimizer)):
                self._skipped()
            elif self._round.step(ordinal):
                self._after()

        return on_post_step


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
    raise ConfigError(
        f"join() was given a {type(candidate).__name__} as optimizer: pass a torch.optim.Optimizer, or a list of them"
    )


def not_compiled(hook: Callable[..., Any]) -> Callable[..., Any]:
    """Exclude a hook from torch.compile: it waits, sends and writes files, which cannot be traced."""
    disabled: Callable[..., Any] = torch.compiler.disable(hook)  # type: ignore[no-untyped-call]
    reason = "torch.compile cannot compile what adpsgd-node does in each optimizer.step(): leave out fullgraph=True"
    disabled._torchdynamo_disable_msg = reason  # type: ignore[attr-defined] # older versions of torch have no argument `reason`
    return disabled
