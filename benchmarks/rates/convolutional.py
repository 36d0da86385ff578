"""Compute the losses of many replicas of a small convolutional net at once; each replica is a row of one matrix."""

from __future__ import annotations

import functools
import itertools
from collections.abc import Sequence

import torch
from torch import Tensor
from torch.nn import functional

CHANNELS = (1, 16, 24, 32)
KERNEL, LENGTH, CLASSES = 5, 40, 10
SHAPES = (
    *((KERNEL * before, after) for before, after in itertools.pairwise(CHANNELS)),
    (LENGTH // 8 * CHANNELS[-1], CLASSES),
)
"""The weights of three convolutions with stride 2, and of the classifier."""
TRAIN_CURVES, TEST_CURVES = 1 << 18, 1 << 14


@functools.cache
def curves(count: int, seed: int) -> tuple[Tensor, Tensor]:
    """Return noisy curves [count, 1, 40] and their classes [count]. Each class is a shape, shifted and stretched."""
    waves = torch.randn(10, 4, generator=torch.Generator().manual_seed(0))  # of each class: amplitudes of four sines
    draws = torch.Generator().manual_seed(seed)
    classes = torch.randint(10, [count], generator=draws)
    start, length, height = torch.rand(3, count, 1, generator=draws)
    within = ((torch.arange(40) - 18 * start) / (12 + 10 * length)).clamp(0, 1)  # [count, 40], 0..1 along the shape
    shapes = (waves[classes, None] * torch.sin(torch.pi * within[..., None] * torch.arange(1, 5))).sum(-1)
    return ((0.4 + 0.4 * height) * shapes + 0.45 * torch.randn(count, 40, generator=draws))[:, None], classes


class Convolutional:
    """A classifier of curves. It normalizes each sample by itself, as BatchNorm would rule out the smallest batches."""

    def first_parameters(self, seeds: Sequence[int]) -> Tensor:
        """Return an untrained model for each seed, [seeds, parameters]."""
        spreads = torch.cat([torch.full([inputs * outputs], inputs**-0.5) for inputs, outputs in SHAPES])
        return torch.stack([torch.normal(0.0, spreads, generator=torch.Generator().manual_seed(s)) for s in seeds])

    def drawn_losses(self, parameters: Tensor, batch: int, draws: torch.Generator) -> Tensor:
        """Return the mean loss [rows] of each of the models [rows, parameters] on a random batch of its own."""
        (inputs, classes), drawn = (
            curves(TRAIN_CURVES, 1),
            torch.randint(TRAIN_CURVES, [len(parameters), batch], generator=draws),
        )
        return self._losses(parameters, inputs[drawn], classes[drawn])

    def held_out_loss(self, parameters: Tensor) -> float:
        inputs, classes = curves(TEST_CURVES, 2)
        return self._losses(parameters[None], inputs[None], classes[None]).item()

    def _losses(self, parameters: Tensor, inputs: Tensor, classes: Tensor) -> Tensor:
        """Return the mean loss [rows] of each model on its curves [rows, batch, 1, 40]."""
        (rows, batch), flat = classes.shape, parameters.split([a * b for a, b in SHAPES], dim=1)
        *kernels, classifier = (each.view(rows, *shape) for each, shape in zip(flat, SHAPES, strict=True))
        x = inputs.mT  # [rows, batch, length, channels]
        for kernel in kernels:
            patches = functional.pad(x, (0, 0, KERNEL // 2, KERNEL // 2)).unfold(2, KERNEL, 2)
            x = patches.reshape(rows, -1, kernel.shape[1]).bmm(kernel).view(rows, batch, -1, kernel.shape[2])
            x = functional.layer_norm(x, x.shape[2:]).relu()
        logits = x.flatten(2).bmm(classifier).flatten(0, 1)
        return functional.cross_entropy(logits, classes.flatten(), reduction="none").view(rows, batch).mean(1)
