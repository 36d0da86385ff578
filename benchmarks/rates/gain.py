"""Train replicas in one process with the gain of `--adascale`, and compare them with one machine at the same rate.

The rule and its estimates are those of the daemon (`core/gain.py`). Exchanges are instant, and all replicas make
their steps at the same moments. The speed-up counts steps, not time.
"""

from __future__ import annotations

import math
import random
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

import torch
from torch import Tensor
from torch.nn import functional

from adpsgd_node.core.gain import MAX_COORDINATES, Estimates
from adpsgd_node.core.instability import Stride
from rates.model import Model, Problem

BEST_RATES = {"AdamW": 4e-3, "SGD": 0.04, "Muon": 4e-3}
"""One machine's best rates at width 32, among their multiples by powers of two; for Muon, half of its best."""
BATCH = 4


@dataclass(kw_only=True)
class Run:
    """One training, and its state. Runs of one call of `train` share a tensor, as that is faster."""

    rate: float
    seed: int = 0
    done: float = 0.0
    """Weighted part of the run that is trained."""
    loss: float = math.nan
    speed_up: float = math.nan
    estimates: list[Estimates] = field(default_factory=list, repr=False)
    """Those of each replica."""


def schedule(done: float) -> float:
    """Return the factor on the rate: a warm-up, then a cosine down to a tenth."""
    return 0.1 + 0.9 * done / 0.05 if done < 0.05 else 0.1 + 0.45 * (1 + math.cos(math.pi * min(1.0, done)))


def train(
    runs: Sequence[Run], optimizer: str, replicas: int, *, batches: int, problem: Problem | None = None, batch: int = 0
) -> None:
    """Train the runs to their ends, and set their results. Each replica starts one exchange in each step.

    problem, batch: by default, the language model of width 32 with `BATCH` windows in a step.
    """
    model, batch, partners = problem or Model(32), batch or BATCH, random.Random(0)
    weights = model.first_parameters([run.seed for run in runs])[:, None].repeat(1, replicas, 1)  # [runs, replicas, P]
    first, second = torch.zeros_like(weights), torch.zeros_like(weights)
    sampled = slice(None, None, -(-weights.shape[-1] // MAX_COORDINATES) | 1)
    moved, live, step = torch.zeros_like(weights[..., sampled]), list(runs), 0  # the last step at a rate of 1
    draws = torch.Generator().manual_seed(runs[0].seed)
    for run in runs:
        run.estimates = [Estimates() for _ in range(replicas)]
    while live:
        step += 1
        rows = weights.flatten(0, 1).detach().requires_grad_()
        losses = model.drawn_losses(rows, batch, draws)
        (gradients,) = torch.autograd.grad(losses.sum(), rows)
        gradients = gradients.view_as(weights).nan_to_num_(0, 0, 0)
        if replicas > 1:
            _exchange(live, weights, moved, partners)
        update = update_of(optimizer, model, weights, gradients, (first, second), step)
        before, moved = moved, update[..., sampled].clone()
        if replicas > 1:
            _watch(live, before, moved, weights[..., sampled], losses.detach())
        gains = [[one.gain(replicas, replicas) for one in run.estimates] for run in live]
        rates = [
            [run.rate * schedule(run.done) * one.rate_factor(run.done) for one in own]
            for run, own in zip(live, gains, strict=True)
        ]
        update *= torch.tensor(rates)[..., None]
        weights -= update
        for place, (run, own) in enumerate(zip(live, gains, strict=True)):
            run.done += sum(gain.weight for gain in own) / batches
            if run.done > 1 - 1e-9:
                found = model.held_out_loss(weights[place].mean(0))
                run.loss, run.speed_up = found if math.isfinite(found) else math.inf, batches / step
                print(optimizer, replicas, run, file=sys.stderr, flush=True)
        if len(keep := [place for place, run in enumerate(live) if math.isnan(run.loss)]) < len(live):
            weights, first, second, moved = (each[keep] for each in (weights, first, second, moved))
            live = [live[place] for place in keep]


def _watch(runs: Sequence[Run], before: Tensor, moved: Tensor, weights: Tensor, losses: Tensor) -> None:
    """Show each replica's estimates its last two steps and its loss, from which the gain backs off."""
    turns = functional.cosine_similarity(moved, before, dim=-1, eps=1e-20).nan_to_num(0)
    rates, lengths = torch.tensor([[run.rate * schedule(run.done)] for run in runs]), moved.norm(dim=-1)
    reaches = rates * lengths * moved.shape[-1] ** 0.5 / weights.abs().sum(-1)  # as `own_change.relative_size`
    found = zip(*(each.flatten().tolist() for each in (lengths, turns, reaches, losses)), strict=True)
    for one, (length, turn, reach, loss) in zip((one for run in runs for one in run.estimates), found, strict=True):
        one.stepped(Stride(steps=1, length=length, turn=turn, reach=reach), loss)


def _exchange(runs: Sequence[Run], weights: Tensor, moved: Tensor, partners: random.Random) -> None:
    """Let each replica average with a random partner, and compare what their own steps have changed."""
    replicas = weights.shape[1]
    pairs = [
        (one, (one + partners.randrange(1, replicas)) % replicas) for one in partners.sample(range(replicas), replicas)
    ]
    ones, others = (list(side) for side in zip(*pairs, strict=True))
    cosines = functional.cosine_similarity(moved[:, ones], moved[:, others], dim=-1, eps=1e-20).nan_to_num(1).T.tolist()
    measured: set[int] = set() if moved.any() else set(range(replicas))  # a replica adds one cosine per step at most
    for (one, other), of_runs in zip(pairs, cosines, strict=True):
        weights[:, other] = weights[:, one].lerp_(weights[:, other], 0.5)
        for run, cosine in zip(runs, of_runs, strict=True):
            sent = {one: run.estimates[other].similarity.value, other: run.estimates[one].similarity.value}
            for replica, heard in sent.items():
                run.estimates[replica].similarity.hear(heard)
                if replica not in measured:
                    run.estimates[replica].compared(cosine, 1)
        measured |= {one, other}


def update_of(
    optimizer: str, model: Problem, weights: Tensor, gradients: Tensor, moments: tuple[Tensor, Tensor], step: int
) -> Tensor:
    """Return what a step with a rate of 1 subtracts from the weights, with their decay; advance the moments."""
    first, second = moments
    if optimizer == "SGD":
        return first.mul_(0.9).add_(gradients + 1e-4 * weights).clone()
    gradients = gradients / gradients.norm(dim=-1, keepdim=True).clamp(min=1)
    first.lerp_(gradients, 0.1)
    second.lerp_(gradients * gradients, 0.05)
    update = first / (1 - 0.9**step) / (second / (1 - 0.95**step)).sqrt_().add_(1e-8)
    if optimizer == "Muon":  # for the matrices of the blocks; the embeddings keep AdamW
        assert isinstance(model, Model), "only the language model has blocks"
        for start, (rows, columns) in list(model.places())[2:]:
            part = slice(start, start + rows * columns)
            nesterov = gradients[..., part].lerp(first[..., part], 0.9).reshape(-1, rows, columns)
            # The factor gives the update the size of AdamW's (Liu et al. 2025, arXiv 2502.16982).
            update[..., part] = 0.2 * max(rows, columns) ** 0.5 * _orthogonal(nesterov).reshape(*update.shape[:-1], -1)
    return update.add_(weights, alpha=0.1)


def _orthogonal(matrices: Tensor) -> Tensor:
    """Return about the nearest orthogonal matrices [count, rows, columns], by five Newton-Schulz iterations."""
    if matrices.shape[1] > matrices.shape[2]:
        return _orthogonal(matrices.mT).mT
    x = matrices / matrices.norm(dim=(1, 2), keepdim=True).clamp(min=1e-7)
    for _ in range(5):
        gram = x @ x.mT
        x = x.baddbmm(gram.baddbmm(gram, gram, beta=-4.775, alpha=2.0315), x, beta=3.4445)
    return x


def gains(optimizers: Sequence[str], replicas: Sequence[int], batches: int) -> Iterator[dict[str, object]]:
    """Yield loss and speed-up at a quarter of the rate in `BEST_RATES`, and at once, twice and four times that rate."""
    for optimizer in optimizers:
        for count in (1, *replicas):
            runs = [Run(rate=BEST_RATES[optimizer] * factor) for factor in (0.25, 1, 2, 4)]
            train(runs, optimizer, count, batches=batches)
            for run in runs:
                results = {"loss": round(run.loss, 4), "speed_up": round(run.speed_up, 2)}
                yield {"optimizer": optimizer, "replicas": count, "rate": run.rate, **results}
