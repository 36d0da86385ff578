"""Run a script's iteration as real and dry ones in the test's own process, without a node."""

from __future__ import annotations

import contextlib
import copy
import random
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import torch
from torch import nn

from adpsgd_node.trainer.dry import patches
from adpsgd_node.trainer.dry.batch_copies import BatchCopies
from adpsgd_node.trainer.dry.iterations import ITERATIONS
from adpsgd_node.trainer.hooks.hook import StepHooks

PATTERN = "RRRdRdddRRdRdd"
"""`R` is a real iteration, and `d` a dry one. A call is usual from the third step on."""
FORWARDS: list[None] = []
"""Has an entry for each forward pass that a `Counting` layer has computed."""

_PATCHED = [
    *((nn.Module, name) for name in ("__call__", "_apply")),
    (torch, "compile"),
    (torch.Tensor, "retain_grad"),
    *((torch.autograd, name) for name in ("backward", "grad")),
    *((torch.amp.GradScaler, name) for name in ("unscale_", "step", "update")),
    *((owner, f"clip_grad_{kind}_") for owner in (nn.utils, nn.utils.clip_grad) for kind in ("norm", "value")),
]


@contextlib.contextmanager
def dry_patches() -> Iterator[None]:
    """Patch torch for a block. Afterwards it is as it was, also if an earlier test has left the patches in place."""
    was_installed = patches.install.cache_info().currsize > 0
    originals = [(owner, name, getattr(owner, name)) for owner, name in _PATCHED]
    patches.install()
    try:
        yield
    finally:
        ITERATIONS.stop()
        if not was_installed:
            patches.install.cache_clear()
            for owner, name, original in originals:
                setattr(owner, name, original)


class Counting(nn.Module):
    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        FORWARDS.append(None)
        return inputs


def network(*layers: nn.Module, width: int = 3) -> nn.Sequential:
    return nn.Sequential(nn.Linear(4, 8), Counting(), *layers, nn.Tanh(), nn.Linear(8, width))


def batch_of(number: int, rows: int = 6) -> Any:
    generator = torch.Generator().manual_seed(number)
    return torch.randn(rows, 4, generator=generator), torch.randint(3, (rows,), generator=generator)


@dataclass
class Outcome:
    """What each iteration has returned and computed, and the model after the last."""

    pattern: str
    model: nn.Module
    values: list[Any] = field(default_factory=list)
    forwards: list[int] = field(default_factory=list)

    @property
    def real_values(self) -> list[Any]:
        return [value for value, kind in zip(self.values, self.pattern, strict=True) if kind == "R"]

    @property
    def dry_forwards(self) -> list[int]:
        return [count for count, kind in zip(self.forwards, self.pattern, strict=True) if kind == "d"]

    def assert_repeats(self) -> None:
        """Assert that each dry iteration has returned what the real one before it has, and has computed nothing."""
        for at, kind in enumerate(self.pattern):
            if kind == "d":
                torch.testing.assert_close(self.values[at], self.values[at - 1], rtol=0, atol=0)
        assert not any(self.dry_forwards)


@dataclass(kw_only=True)
class DryScript:
    """A model and its optimizer. A test gives the iteration, a function of this object and the batch."""

    model: nn.Module
    optimizer: torch.optim.Optimizer
    number: int = 0
    """The index of the present iteration."""

    def update(self, loss: torch.Tensor) -> torch.Tensor:
        """Make the usual step, and return the loss."""
        self.optimizer.zero_grad()
        loss.backward()
        self.optimizer.step()
        return loss.detach()


def run(
    iteration: Callable[..., Any],
    model: Callable[[], nn.Module] = network,
    *,
    pattern: str = PATTERN,
    batches: Callable[[int], Any] = batch_of,
    optimizer: Callable[..., torch.optim.Optimizer] = lambda parameters: torch.optim.AdamW(parameters, 0.01),
    is_plain: bool = False,
    repeats_calls: bool = True,
) -> Outcome:
    """Run the iterations of a pattern. is_plain: run only the real ones, as under plain Python."""
    for seed in (torch.manual_seed, np.random.seed, random.seed):
        seed(0)
    outcome = Outcome(pattern.replace("d", "") if is_plain else pattern, model())
    script = DryScript(model=outcome.model, optimizer=optimizer(outcome.model.parameters()))
    copies, real = BatchCopies(), 0
    with contextlib.ExitStack() as stack:
        if not is_plain:
            stack.enter_context(dry_patches())
            ITERATIONS.start(script.model, [script.optimizer], repeats_calls=repeats_calls)
            hooks = StepHooks([script.optimizer], lambda: None, lambda: None, begin=lambda: ITERATIONS.step_is_dry)
            stack.callback(hooks.remove)
        for script.number, kind in enumerate(outcome.pattern):
            if kind == "R":
                copies.keep(batch := batches(real))
                real += 1
            else:
                batch = copies.copy()
            if not is_plain:
                ITERATIONS.begin(float(kind == "R"))
            FORWARDS.clear()
            outcome.values.append(iteration(script, *batch))
            outcome.forwards.append(len(FORWARDS))
    return outcome


def run_beside_plain(iteration: Callable[..., Any], *given: Any, **named: Any) -> Outcome:
    """Run an iteration, and assert that the dry ones have left no trace in the real ones or in the model."""
    plain = run(copy.deepcopy(iteration), *given, is_plain=True, **named)
    outcome = run(iteration, *given, **named)
    torch.testing.assert_close(outcome.real_values, plain.values, rtol=0, atol=0)
    torch.testing.assert_close(outcome.model.state_dict(), plain.model.state_dict(), rtol=0, atol=0)
    return outcome
