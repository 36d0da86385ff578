"""Run the source of a loop that accumulates gradients, with its steps divided, on a node in the test's own process."""

from __future__ import annotations

import textwrap
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from adpsgd_node.trainer import division
from adpsgd_node.trainer.node import loop_of
from support.counted_script import CountedScript, counted_scripts

WHOLE = 8


class Gauge(torch.nn.Module):
    """Returns a loss of 1 for each place in a step. The gradient shows the weight that each of these has had."""

    def __init__(self) -> None:
        super().__init__()
        self.weight = torch.nn.Parameter(torch.ones(WHOLE))

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        return 1 + (self.weight - self.weight.detach()) + 0 * inputs.sum()


class AccumulatingScript:
    """Runs one source. It knows the number `n`, which is `WHOLE`, and has a `Gauge` as its `model`."""

    def __init__(self, counted: CountedScript, patch: pytest.MonkeyPatch) -> None:
        self.counted = counted
        self.gradients: list[torch.Tensor] = []
        """Those of the real steps."""
        self.parts: list[int] = []
        """The real backward passes of each of these steps."""
        self.said: list[str] = []
        self._backwards = 0
        script = counted.script
        script.model = Gauge()
        script.optimizer = torch.optim.Adam(script.model.parameters())
        script.model.weight.register_post_accumulate_grad_hook(self._count_backward)
        patch.setattr(script, "begin", self._begin, raising=False)
        patch.setattr(division, "inform", self.said.append)

    def run(self, source: str, *, part: float = 2.5, others: float | None = None, **options: Any) -> dict:
        """Run the source while the daemon wants this part. By default, the other nodes let the run keep up with that.

        For the other arguments, see `CountedScript.run`.
        """
        head = f"import itertools, random, torch\nn, model = {WHOLE}, script.begin()\n"
        others = WHOLE / part - 1 if others is None else others
        source = head + textwrap.dedent(source).lstrip()
        return self.counted.run(source, others=others, header_fields={"divides": 1, "part": part}, **options)

    def _count_backward(self, _: torch.Tensor) -> None:
        self._backwards += 1

    def _begin(self) -> torch.nn.Module:
        script = self.counted.script

        def stepped(steps: Any) -> None:
            if not steps.no_op:
                self.gradients.append(script.model.weight.grad.clone())
                self.parts.append(self._backwards)
            self._backwards = 0
            script.header.global_samples = int((1 + script.others) * script.header.samples)

        loop_of(script.node).listener = SimpleNamespace(
            step_ended=stepped, pass_ended=lambda: None, before_finish=lambda: None
        )
        return script.model


def accumulating_scripts(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[AccumulatingScript]:
    """As a fixture: yield a script."""
    for counted in counted_scripts(monkeypatch, tmp_path):
        yield AccumulatingScript(counted, monkeypatch)
