"""A loop either keeps whole steps, or gives each sample and task the weight that it has under plain Python.

A branch that begins to run late may make one step inexact, and all later steps must then be whole.

The model has a coordinate for each sample and task, so a step's gradient shows their weights. The loops run through the
real rewriting, reading and weighting. A stand-in for the node chooses their parts.
"""

from __future__ import annotations

import contextlib
import itertools
import random
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any

import pytest
import torch

from adpsgd_node.auto.counters import rewriting, site
from adpsgd_node.auto.micro_batches.dividing import Dividing
from adpsgd_node.auto.micro_batches.rare_branches import BRANCHES
from adpsgd_node.auto.micro_batches.window import STEP, WINDOWS
from adpsgd_node.source import frames
from adpsgd_node.trainer.weighted_backward import backward_with
from support.composed_loops import LATE_STEP, STEPS, TOOLS, ComposedLoop
from support.counted_script import run_code

pytestmark = pytest.mark.extended

MOST_ROWS = 3


class Coordinates(torch.nn.Module):
    def __init__(self, batches: int, value: float) -> None:
        super().__init__()
        self.weight = torch.nn.Parameter(torch.full((MOST_ROWS * batches, 2), value, dtype=torch.float64))
        self.no_sync, self.calls = contextlib.nullcontext, 0

    def forward(self, rows: list[int], task: int) -> torch.Tensor:
        self.calls += 1  # a count that reaches neither the loss nor the gradient
        return self.weight[rows, task].sum()


@dataclass
class Step:
    part: int
    weights: dict[tuple[int, int], float]
    """By sample and task."""
    average: float


class Run:
    """Runs one loop, and is its loader, its optimizer, and the node's `Division`."""

    is_on = True

    def __init__(self, number: int, data: list[list[int]], parts: list[int]) -> None:
        self.steps: list[Step] = []
        self.said: list[str] = []
        self.whole, self._number, self._part, self._data = 0, number, number, data
        self.wanted = itertools.cycle(parts).__next__
        self._model, self._average = Coordinates(len(data), 0.0), Coordinates(len(data), 1.0)
        self.param_groups = [{"params": [self._model.weight], "lr": 0.0}]
        self.zero_grad = self._model.zero_grad
        self.state_dict = {"state": {}, "param_groups": [{"params": [0], "lr": 0.0}]}.copy
        self._passes = SimpleNamespace(last_step=None, current=None, sizes=[len(data)])
        steps = SimpleNamespace(detached=False, no_op=False, tried=2, made=0)
        self._dividing = Dividing(SimpleNamespace(division=self, passes=self._passes, steps=steps), 1)
        self._depth = 0

    def of(self, code: Any, tools: ModuleType) -> Run:
        backward = torch.autograd.backward

        def went_backward(*given: Any, **named: Any) -> None:
            self._depth += 1
            backward_with(STEP.weight, [self], backward, *given, **named)
            self._depth -= 1
            STEP.backwards += not self._depth

        variables = {"n": self._number, "STEPS": STEPS, "tasks": [0, 0] + [1] * (self._number - 2), "tools": tools}
        variables |= {"model": self._model, "average": self._average, "data": self._data}
        STEP.__init__()
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(torch.autograd, "backward", went_backward)
            patch.setattr(frames, "_RUNNER", run_code.__code__.co_filename)
            run_code(code, variables | {"__name__": "__main__", "loader": self, "optimizer": self})
        return self

    def __len__(self) -> int:
        return len(self._data)

    def __iter__(self) -> Iterator[list[int]]:
        for rows in self._data:
            self._passes.last_step = [*(self._passes.last_step or ()), rows]
            yield rows

    def step(self) -> None:
        gradient = self._model.weight.grad
        weights = dict(zip(map(tuple, gradient.nonzero().tolist()), gradient[gradient != 0].tolist(), strict=True))
        self.steps.append(Step(self._part, weights, self._average.weight[0, 0].item()))
        self._dividing.stepped()
        self._passes.last_step = None

    def offer(self, whole: int, *, any_part: bool = False) -> None:
        self.whole, self._part = whole, self._number

    def decline(self, reason: str) -> None:
        self.said.append(reason)
        self.offer(0)

    def next_step(self, part: int) -> int:
        self._part = part
        return part


def compiled(path: Path, source: str) -> Any:
    path.write_text(source)
    return rewriting.rewritten(source.encode(), str(path), path.stem) or compile(source, path, "exec")


@pytest.fixture
def tools(tmp_path: Path) -> Iterator[ModuleType]:
    module = ModuleType("tools")
    module.__file__ = str(tmp_path / "tools.py")
    run_code(compiled(tmp_path / "tools.py", TOOLS), vars(module))
    yield module
    STEP.__init__()
    for table in (WINDOWS, site.SITES, site.SCRIPT.sites, rewriting.SOURCES):
        table.clear()


def fault_of(loop: ComposedLoop, rng: random.Random, path: Path, tools: ModuleType) -> str:
    """Run a loop under plain Python and with divided steps, and return what is wrong; empty if nothing is."""
    number = rng.choice([4, 6])
    data = [[MOST_ROWS * batch + row for row in range(rng.randint(1, MOST_ROWS))] for batch in range(STEPS * number)]
    parts = rng.sample(range(1, number + 1), number)
    plain = Run(number, data, parts).of(compile(loop.source, path, "exec"), tools)
    BRANCHES.clear()
    run = Run(number, data, parts).of(compiled(path, loop.source), tools)
    if all(step.part == number for step in run.steps):
        if all(part.is_listed for part in loop.parts) or len(run.said) != 1 or "cannot be read" in run.said[0]:
            return f"stays whole, and says {run.said}"
        return "" if run.steps == plain.steps else "has other whole steps"
    is_late = any(part.is_late for part in loop.parts)
    if is_late:
        is_whole = all(step.part == number for step in run.steps[LATE_STEP + 1 :])
        if not is_whole or ["keeps running" in line for line in run.said] != [True]:
            return f"has the parts {[step.part for step in run.steps]} with a late branch, and says {run.said}"
    elif run.said:
        return f"was divided before it said {run.said}"
    weights = {sample: weight for step in plain.steps for sample, weight in step.weights.items()}
    trained = [sample for step in run.steps for sample in step.weights]
    if trained != list(weights)[: len(trained)]:
        return "trains other samples or tasks"
    for step in run.steps[:-1]:  # the end of the data may cut the last step short
        wanted = {sample: weights[sample] * number / step.part for sample in step.weights}
        if any(part.has_unit_sum for part in loop.parts):
            wanted = dict.fromkeys(step.weights, 1 / len(step.weights))
        if len({row // MOST_ROWS for row, _ in step.weights}) != step.part or step.weights != pytest.approx(
            wanted, rel=1e-9
        ):
            return f"has the weights {step.weights} instead of {wanted}"
    exact = LATE_STEP if is_late else STEPS
    if [step.average for step in run.steps[:exact]] != [step.average for step in plain.steps[:exact]]:
        return "advances its moving average at another pace"
    return ""


@pytest.mark.timeout(1200)
@pytest.mark.parametrize("loops", [120, pytest.param(2000, marks=pytest.mark.slow)])
def test_a_loop_stays_whole_or_has_exact_weights_and_listed_parts_divide(loops: int, tools, tmp_path: Path) -> None:
    faults = []
    for seed in range(loops):
        loop = ComposedLoop.drawn(seed)
        if fault := fault_of(loop, random.Random(f"data {seed}"), tmp_path / f"train_{seed}.py", tools):
            faults.append(f"seed {seed}: {loop} {fault}")
    assert not faults, "\n".join(faults)
