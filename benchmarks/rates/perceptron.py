"""Compute the losses of many replicas of a multilayer perceptron at once; each replica is a row of one matrix."""

from __future__ import annotations

import functools
import itertools
from collections.abc import Sequence
from dataclasses import dataclass, replace

import torch
from torch import Tensor
from torch.nn import functional

INPUTS, WAVES, TEST_POINTS = 16, 32, 40_000
NOISE = 0.3


@dataclass(frozen=True)
class Perceptron:
    """With one output, it fits a noisy sum of waves. With more, it learns the classes that a random network gives."""

    width: int
    outputs: int = 1
    noise: float = NOISE
    """The standard deviation of the noise in the training targets. Held-out targets always have `NOISE`."""

    def first_parameters(self, seeds: Sequence[int]) -> Tensor:
        """Return an untrained model for each seed, as `nn.Linear` initializes it."""
        bounds = torch.cat([torch.full([(inputs + 1) * outputs], inputs**-0.5) for inputs, outputs in self._layers])
        uniform = [torch.rand(len(bounds), generator=torch.Generator().manual_seed(seed)) for seed in seeds]
        return (2 * torch.stack(uniform) - 1) * bounds

    def draw(self, rows: int, batch: int, draws: torch.Generator) -> Tensor:
        """Return new points [rows, batch, 17], each with its target as the last value."""
        points, (directions, mixture) = torch.randn(rows, batch, INPUTS + 1, generator=draws), self._teacher
        hidden = points[..., :-1] @ directions
        if self.outputs == 1:
            points[..., -1] = (hidden + torch.arange(WAVES)).cos().sum(-1) / 3.5 + self.noise * points[..., -1]
        else:
            points[..., -1] = (hidden.tanh() @ mixture).argmax(-1)
        return points

    def losses(self, parameters: Tensor, points: Tensor) -> Tensor:
        x, targets = points[..., :-1], points[..., -1]
        layers = parameters.split([(inputs + 1) * outputs for inputs, outputs in self._layers], dim=1)
        for depth, layer in enumerate(layers):
            bias, weight = layer.unflatten(1, (x.shape[-1] + 1, -1)).split([1, x.shape[-1]], dim=1)
            x = bias.baddbmm(x.relu() if depth else x, weight)
        if self.outputs == 1:
            return (x[..., 0] - targets).square().mean(1)
        return functional.cross_entropy(x.mT, targets.long(), reduction="none").mean(1)

    def held_out_loss(self, parameters: Tensor) -> float:
        return self.losses(parameters[None], self._held_out).item()

    @functools.cached_property
    def _held_out(self) -> Tensor:
        return replace(self, noise=NOISE).draw(1, TEST_POINTS, torch.Generator().manual_seed(99))

    @property
    def _layers(self) -> list[tuple[int, int]]:
        return list(itertools.pairwise((INPUTS, self.width, self.width, self.outputs)))

    @functools.cached_property
    def _teacher(self) -> tuple[Tensor, Tensor]:
        draws = torch.Generator().manual_seed(0)
        return torch.randn(INPUTS, WAVES, generator=draws) / 3.5, torch.randn(WAVES, self.outputs, generator=draws)


@dataclass(frozen=True)
class ProductPerceptron(Perceptron):
    """Fits a sine plus a product of two inputs. Its loss still falls fast at the end of a short run."""

    def draw(self, rows: int, batch: int, draws: torch.Generator) -> Tensor:
        points = torch.randn(rows, batch, INPUTS + 1, generator=draws)
        points[..., -1] = points[..., :4].sum(-1).sin() + points[..., 4] * points[..., 5] + self.noise * points[..., -1]
        return points
