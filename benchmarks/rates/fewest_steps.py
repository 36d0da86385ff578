"""Try whether replicas reach one machine's loss in fewer steps than the gain's rule gives them.

The scripts are those that `speed_up computing` times. There are two ways to save steps: a shorter run with the rule's
learning rate, and a gain that is set higher by hand.
"""

from __future__ import annotations

import itertools
import statistics
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

import torch
from speed_up.computing.cells import README, RECIPES
from speed_up.computing.script import FEATURES, NOISE, points
from torch import Tensor

from rates.case import Case, Script, Trial
from rates.perceptron import Perceptron
from rates.store import Store

SHORTER = 0.85
"""The length of the shorter run. With it, the rule's steps would be more than a tenth too many."""
HIGHER_GAINS = {2: 2, 4: 3}
"""For each number of replicas, the gain that is set by hand."""
EXCHANGE_COSTS = {README: 0.5, "line": 2.0, "mlp": 0.5}
"""In steps. With these, the controller chooses about the intervals of real nodes that have one core each."""


@dataclass(frozen=True)
class Computing(Perceptron):
    """The model and the data of one of these scripts."""

    name: str = README

    def draw(self, rows: int, batch: int, draws: torch.Generator) -> Tensor:
        if self.name != README:
            inputs, targets = points(rows * batch, draws.initial_seed(), linear=self.name == "line").tensors
        else:  # as examples/regression.py makes them
            directions = torch.randn(FEATURES, 64, generator=torch.Generator().manual_seed(0)) / 5
            inputs = torch.randn(rows * batch, FEATURES, generator=draws)
            waves = torch.cos(inputs @ directions + torch.arange(64)).sum(1, keepdim=True) / 5
            targets = waves + NOISE * torch.randn(rows * batch, 1, generator=draws)
        return torch.cat([inputs, targets], dim=1).unflatten(0, (rows, batch))

    @property
    def _layers(self) -> list[tuple[int, int]]:
        hidden = () if self.name == "line" else (self.width, self.width)
        return list(itertools.pairwise((FEATURES, *hidden, 1)))


def script_of(name: str) -> Script:
    recipe = RECIPES[name]
    return Script(
        Computing(512, name=name),
        "AdamW",
        recipe.rate if name == README else 0.9 * recipe.rate,  # the highest value of the script's schedule
        recipe.batch,
        recipe.epochs * recipe.samples // recipe.batch,
        floor=0,
        warm_up=1e-9 if name == README else 0.05,
        beta2=0.999,
        clips=False,
        weight_decay=0.01 if name == README else 0.0,
        rows=recipe.samples,
    )


def trials(names: Sequence[str], seeds: int, store: Store) -> Iterator[dict[str, object]]:
    """Yield the loss of each trial compared with one machine's, for each seed, and its speed-up in steps."""
    for name, replicas in itertools.product(names, HIGHER_GAINS):
        script = script_of(name)
        by_rule = Case(script, (1,) * replicas, cost=EXCHANGE_COSTS[name])
        cases = {
            "the rule": by_rule,
            "a shorter run": replace(by_rule, script=replace(script, steps=round(SHORTER * script.steps))),
            "a higher gain": replace(by_rule, trial=Trial(gain=HIGHER_GAINS[replicas])),
        }
        alone = [store.figures([Case(script, seed=seed)])[0].loss for seed in range(seeds)]
        for title, case in cases.items():
            found = [store.figures([replace(case, seed=seed)])[0] for seed in range(seeds)]
            speed_up = statistics.fmean(figures.speed_up for figures in found) * script.steps / case.script.steps
            losses = [figures.loss / loss for figures, loss in zip(found, alone, strict=True)]
            yield {"script": name, "replicas": replicas, "trial": title, "speed_up": speed_up, "losses": losses}
