"""Run the source of a loop that accumulates gradients, with its steps divided, on a node in the test's own process."""

from __future__ import annotations

import itertools
import textwrap
from collections.abc import Iterator, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from adpsgd_node.auto.micro_batches.window import STEP, WINDOWS
from adpsgd_node.trainer import division
from adpsgd_node.trainer.node import loop_of
from adpsgd_node.trainer.weighted_backward import backward_with
from support.counted_script import CountedScript, counted_scripts

PARTS = (2, 3, 1, 1, 8, 5)
LOSS = 3.0


class AccumulatingScript:
    """Runs one source. It knows the number `n`, which is 8, and calls `loss_of()` for the loss of a micro-batch."""

    def __init__(self, counted: CountedScript, patch: pytest.MonkeyPatch) -> None:
        self.counted, self._patch = counted, patch
        self.steps: list[list[float]] = []
        """For each step that is no no-op, the weight of each of its micro-batches in the gradient."""
        self.said: list[str] = []
        self._losses: list[torch.Tensor] = []
        backward = torch.autograd.backward

        def went_backward(*given: Any, **named: Any) -> None:
            STEP.backwards += 1
            watched = SimpleNamespace(param_groups=[{"params": self._losses}])
            backward_with(STEP.weight, [watched], backward, *given, **named)

        patch.setattr(torch.autograd, "backward", went_backward)
        patch.setattr(division, "inform", self.said.append)
        patch.setattr(division.Division, "is_on", True)

    def run(self, source: str, *, parts: Sequence[int] = PARTS, others: float = 2, **options: Any) -> dict:
        """Run the source while the run wants these parts in turn. For the other arguments, see `CountedScript.run`."""
        wanted = itertools.cycle(parts)
        self._patch.setattr(division.Division, "wanted", lambda _: next(wanted))
        self._patch.setattr(self.counted.script, "begin", self._begin, raising=False)
        head = "n, loss_of = 8, script.begin()\n"
        return self.counted.run(head + textwrap.dedent(source).lstrip(), others=others, **options)

    def _begin(self) -> Any:
        script = self.counted.script

        def stepped(steps: Any) -> None:
            if not steps.no_op:
                self.steps.append([loss.grad.item() for loss in self._losses if loss.grad is not None])
            self._losses = []
            script.header.global_samples = int((1 + script.others) * script.header.samples)

        loop_of(script.node).listener = SimpleNamespace(
            round_ended=stepped, pass_ended=lambda: None, before_finish=lambda: None
        )
        return self._loss_of

    def _loss_of(self, *inputs: Any) -> torch.Tensor:
        self._losses.append(loss := torch.tensor(LOSS, requires_grad=True))
        return loss + 0 * len(inputs) * self.counted.script.model(torch.ones(1, 1)).sum()


def accumulating_scripts(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[AccumulatingScript]:
    """As a fixture: yield a script."""
    for counted in counted_scripts(monkeypatch, tmp_path):
        STEP.__init__()
        yield AccumulatingScript(counted, monkeypatch)
        STEP.__init__()
        WINDOWS.clear()
