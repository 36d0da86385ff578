"""Train replicas in one process, without daemon or network: with equal inputs, equal losses come out.

All replicas compute a gradient, then each averages with another one at random, then all apply their gradients (Lian et
al. 2018, algorithm 1). The learning rate has a warm-up and a cosine; `ScaledRate` scales it as it does in a node.
"""

from __future__ import annotations

import functools
import math
import random
import statistics
import sys
from collections.abc import Callable
from dataclasses import dataclass, replace

import torch
from torch import Tensor
from torch.optim import SGD, AdamW, Optimizer

from adpsgd_node.tasks.char_lm import learning_rate
from adpsgd_node.trainer.rate.scaled_rate import GrowingFactor, ScaledRate
from rates.model import CONTEXT, Model, texts, windows_at


@dataclass(frozen=True, slots=True, kw_only=True)
class Training:
    """A run for each seed. Its defaults are those of a script for one machine."""

    width: int
    batches: int
    """Of all replicas together."""
    rate: float
    optimizer: str = "AdamW"
    batch_size: int = 2
    fine_tuning: bool = False
    """Whether a model that has learned Python's source goes on with Python's manual."""
    seeds: tuple[int, ...] = (0, 1, 2)
    replicas: int = 1
    factor: float = 1.0
    """To which `ScaledRate` lets the factor of the rate grow."""

    def all_reduce(self) -> Training:
        """Return the run in which the replicas average their gradients."""
        size, steps = self.batch_size * self.replicas, self.batches // self.replicas
        return replace(self, replicas=1, batch_size=size, batches=steps)


def loss(run: Training) -> float:
    """Return the held-out loss of the replicas' mean model, averaged over the seeds; infinite if one has diverged."""
    return statistics.fmean(losses(run))


@functools.cache
def losses(run: Training) -> list[float]:
    """Return that loss for each seed."""
    _, test = texts("manual" if run.fine_tuning else "source")
    found = [Model(run.width).losses(model[None], test[None]).item() for model in _train(run)]
    print(run, found, file=sys.stderr, flush=True)
    return [each if math.isfinite(each) else math.inf for each in found]


def bracketed(start: float, step: float, loss_at: Callable[[float], float]) -> float:
    """Go from `start` to a value whose loss is no higher than at `step` times more, and at `step` times less."""
    best = 0
    for direction in (1, -1):
        while loss_at(start * step ** (best + direction)) < loss_at(start * step**best):
            best += direction
    return start * step**best


@functools.cache
def _pretrained(width: int) -> Tensor:
    return _train(Training(width=width, batches=1024, batch_size=32, rate=8e-3, seeds=(0,)))


def _train(run: Training) -> Tensor:
    """Return the mean of the replicas for each seed, [seeds, parameters]."""
    model, (text, _) = Model(run.width), texts("manual" if run.fine_tuning else "source")
    first = _pretrained(run.width) if run.fine_tuning else model.first_parameters(run.seeds)
    parameters = first[:, None].expand(len(run.seeds), run.replicas, -1).clone().requires_grad_()
    # Both optimizers treat each number by itself, so one serves all replicas.
    optimizer: Optimizer = (
        AdamW([parameters], betas=(0.9, 0.95), weight_decay=0.1, fused=True)
        if run.optimizer == "AdamW"
        else SGD([parameters], momentum=0.9, weight_decay=1e-4, fused=True)
    )
    steps, step, partners = run.batches // run.replicas, 0, random.Random(run.seeds[0])
    ScaledRate([optimizer], GrowingFactor(lambda _: run.factor, lambda: step / steps)).enable()
    draws = [torch.Generator().manual_seed(seed) for seed in run.seeds]
    for step in range(steps):
        starts = [torch.randint(len(text) - CONTEXT, [run.replicas, run.batch_size], generator=each) for each in draws]
        windows = windows_at(text, torch.cat(starts))
        (gradient,) = torch.autograd.grad(model.losses(parameters.flatten(0, 1), windows).sum(), parameters)
        if run.optimizer == "AdamW":  # such scripts clip
            gradient /= gradient.norm(dim=-1, keepdim=True).clamp(min=1.0)
        _average_pairs(parameters.detach(), partners)
        parameters.grad, optimizer.param_groups[0]["lr"] = gradient, learning_rate(run.rate, step / steps)
        optimizer.step()
    return parameters.detach().mean(1)


def _average_pairs(parameters: Tensor, partners: random.Random) -> None:
    """Average each replica of [seeds, replicas, parameters] with another one, in a random order."""
    replicas = parameters.shape[1]
    for own in partners.sample(range(replicas), replicas) if replicas > 1 else ():
        other = (own + partners.randrange(1, replicas)) % replicas
        parameters[:, other] = parameters[:, own].lerp_(parameters[:, other], 0.5)
