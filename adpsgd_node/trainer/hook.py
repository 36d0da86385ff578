"""Run a node's work around optimizer steps, so that any loop or framework that calls `optimizer.step()` can be used.

Find the steps that a fused optimizer skipped because gradients were not finite.

`torch.amp.GradScaler.step` passes its `found_inf` tensor to such an optimizer, whose `step()` then changes nothing and
returns as usual. On a GPU, reading `found_inf` at once would make the script wait for the device. So it is read after
its event has been reached, and if a skipped step was counted by then, a later step is not.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch.optim.optimizer import register_optimizer_step_pre_hook

from adpsgd_node.errors import ConfigError
from adpsgd_node.trainer.device.copy_engine import has_streams, out_of_memory

MAX_STEPS_WITHOUT_OTHERS = 100
"""Steps that one optimizer may make in a round before the others count as idle; an idle one returns when it steps."""


class StepCounter:
    """Counts several optimizers' steps as one: a round ends once each has made at least one, in any order."""

    def __init__(self, size: int, counted_index: int | None = None) -> None:
        """size: number of optimizers. counted_index: index of the only optimizer whose steps count; None: all count."""
        self._size = size
        self._counted_index = counted_index
        self._steps: dict[int, int] = {}
        """Steps in this round, by the optimizer's index."""
        self._idle: set[int] = set()
        """Optimizers that rounds do not wait for, until they step again."""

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


class StepHooks:
    """Calls `begin` ahead of the first optimizer step of a round, `before` ahead of the last, and `after` after that.

    `before` may change parameters: by then no backward pass needs their earlier values, as that of a GAN's generator
    does after its critic's step. If `begin` returns True, the round is a no-op: its optimizers see no gradients and
    a learning rate of 0, so that they change nothing, and `before` is not called.

    `look` is called before each step of any optimizer in this process, whether `join` was given it or not, except for
    an optimizer that steps inside the step of a joined one.
    """

    def __init__(
        self,
        optimizers: Sequence[torch.optim.Optimizer],
        before: Callable[[], None],
        after: Callable[[], object],
        *,
        begin: Callable[[], bool] = lambda: False,
        counted_index: int | None = None,
        look: Callable[[torch.optim.Optimizer], None] | None = None,
        count_skipped: bool = False,
    ) -> None:
        """count_skipped: whether to count the steps of fused optimizers that a GradScaler has skipped.

        Several ranks need that: each would notice a skipped step at another moment, and end its rounds at other steps.
        """
        self._round = StepCounter(len(optimizers), counted_index)
        self._begin = begin
        self._before = before
        self._after = after
        self._look = look
        self._count_skipped = count_skipped
        self._stepping = self._no_op = False
        self._hidden: list[tuple[torch.Tensor, torch.Tensor]] = []
        """The parameters and gradients of an optimizer during its no-op step."""
        self._rates: list[tuple[dict[str, Any], Any]] = []
        """The groups and learning rates of that optimizer."""
        self._handles: list[Any] = []
        if look is not None:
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
        """Pass an optimizer to `look`, unless it steps inside the step of a joined one."""
        if self._look is not None and not self._stepping:
            self._look(optimizer)

    def _pre_hook(self, ordinal: int) -> Callable[..., Any]:
        """Return the hook before a step of optimizer `ordinal`."""

        def on_pre_step(optimizer: torch.optim.Optimizer, given: tuple[Any, ...], named: dict[str, Any]) -> Any:
            if not self._round.under_way:
                self._no_op = self._begin()
            if not self._no_op and self._round.completes(ordinal):
                self._before()
            self._stepping = True
            if not self._no_op:
                return None
            self._hide_gradients(optimizer)
            # Some optimizers, such as the reference Muon, take a missing gradient for zero, and apply their momentum.
            self._rates = [(group, group["lr"]) for group in optimizer.param_groups if group.get("lr") is not None]
            for group, rate in self._rates:
                group["lr"] = rate * 0
            given = tuple(self._hiding(optimizer, one) if place == 1 else one for place, one in enumerate(given))
            return given, {
                name: self._hiding(optimizer, one) if name == "closure" else one for name, one in named.items()
            }

        return on_pre_step

    def _hide_gradients(self, optimizer: torch.optim.Optimizer) -> None:
        """Set the gradients of an optimizer's parameters to None until its step has ended: it skips such parameters."""
        for group in optimizer.param_groups:
            for parameter in group["params"]:
                if parameter.grad is not None:
                    self._hidden.append((parameter, parameter.grad))
                    parameter.grad = None

    def _hiding(self, optimizer: torch.optim.Optimizer, closure: Any) -> Any:
        """Return a closure of `step` that hides the gradients which it has computed."""

        def hiding() -> Any:
            loss = closure()
            self._hide_gradients(optimizer)
            return loss

        return hiding if callable(closure) else closure

    def _post_hook(self, ordinal: int) -> Callable[..., None]:
        """Return the hook after a step of optimizer `ordinal`."""
        skipped = SkippedSteps()

        def on_post_step(optimizer: torch.optim.Optimizer, *_: Any) -> None:
            self._stepping = False
            for parameter, gradient in self._hidden:
                parameter.grad = gradient
            for group, rate in self._rates:
                group["lr"] = rate
            self._hidden, self._rates = [], []
            if (self._count_skipped or skipped.counts(optimizer)) and self._round.step(ordinal):
                self._after()

        return on_post_step


def plain_optimizers(given: Any) -> list[torch.optim.Optimizer]:
    """Return the torch optimizers given to `join`, unwrapped from those of Accelerate and Lightning.

    Raises `ConfigError` if there is none, or for an object that is no optimizer.
    """
    candidates = list(given) if isinstance(given, list | tuple) else [given]
    plain = [_unwrapped(candidate) for candidate in candidates]
    if not plain:
        raise ConfigError("join() was given no optimizer: pass the optimizer whose step() trains the model")
    return plain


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


class SkippedSteps:
    """Tracks the skipped steps of one optimizer. module: whose streams are used; None: that of its device."""

    def __init__(self, module: Any = None) -> None:
        self._module = module
        self._pending: deque[tuple[Any, torch.Tensor]] = deque()
        """Each `found_inf` tensor that is not read yet, after the event that marks it as computed."""
        self._stream: Any = None
        self._excess = 0
        """Skipped steps that were counted, and not made up for yet."""

    def counts(self, optimizer: torch.optim.Optimizer) -> bool:
        """Return whether to count the step that has just ended."""
        found = getattr(optimizer, "found_inf", None)
        if not isinstance(found, torch.Tensor):
            found = None
        elif self._module is None:
            if not has_streams(found.device):
                return not found.item()
            self._module = torch.get_device_module(found.device)
        try:
            self._read()
            if found is not None:
                event = self._module.Event()
                event.record(self._module.current_stream(found.device))
                self._pending.append((event, found))
        except RuntimeError as error:
            if not out_of_memory(error):
                raise  # out of memory, a step may be miscounted, which is no reason to end the script
        if self._excess:
            self._excess -= 1
            return False
        return True

    def _read(self) -> None:
        """Read the `found_inf` tensors that the device has computed by now."""
        while self._pending and self._pending[0][0].query():
            found = self._pending[0][1]
            if self._stream is None:
                self._stream = self._module.Stream(found.device)
            with self._module.stream(self._stream):  # on the script's stream, `item` would wait for all its queued work
                self._excess += bool(found.item())
            self._pending.popleft()
