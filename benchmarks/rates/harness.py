"""Train replicas in one process, each with the daemon's controller, model buffer, quantization and outer momentum.

Time advances in *ticks*, in each of which the fastest replica computes a micro-batch. A gradient is taken before the
exchanges of its step, and applied after them. The speed-up counts ticks, so exchanges and the optimizer are free.
"""

from __future__ import annotations

import functools
import math
from collections import defaultdict
from collections.abc import Callable, Generator, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from adpsgd_node.core.loop.passes import Run
from adpsgd_node.core.run.progress import ProgressCounter
from rates.case import Case, Script
from rates.links import InstantLinks, SlowLinks
from rates.optimizers import updates_of
from rates.replica import Replica

RUN_S = 300.0
"""One machine's run takes so long on the controller's clock."""
MAX_ROWS = 16
"""Models whose gradients are computed in one call. More would not fit the processor's cache."""


class Result(NamedTuple):
    """The outcome of one training."""

    weights: Tensor
    """The mean of the models."""
    loss: float
    speed_up: float


Watcher = Callable[[float, Sequence[Replica]], None]
"""Gets the part of the run that is trained, and the replicas, after each tick."""
_Training = Generator[tuple[Tensor, Tensor], tuple[Tensor, Tensor], Result]
"""Yields the weights and the batches of the replicas that make a step, and receives their losses and gradients."""


def train(cases: Sequence[Case], firsts: Sequence[Tensor], watch: Watcher | None = None) -> list[Result]:
    """Train each case from its first weights. Equal problems get their gradients together, as that is faster."""
    trainings = [_training(case, first, watch) for case, first in zip(cases, firsts, strict=True)]
    waiting, results = dict(enumerate(map(next, trainings))), {}
    while waiting:
        alike = defaultdict(list)
        for index, (_, batches) in waiting.items():
            alike[cases[index].script.problem, batches.shape[1]].append(index)
        for (problem, _), indices in alike.items():
            sizes = [len(waiting[index][0]) for index in indices]
            weights, batches = (_joined(parts) for parts in zip(*map(waiting.pop, indices), strict=True))
            losses, gradients = [], []
            for rows, own in zip(weights.split(MAX_ROWS), batches.split(MAX_ROWS), strict=True):
                losses.append(problem.losses(rows.requires_grad_(), own))
                gradients.append(torch.autograd.grad(losses[-1].sum(), rows)[0].nan_to_num_(0, 0, 0))
            answers = zip(_joined(losses).detach().split(sizes), _joined(gradients).split(sizes), strict=True)
            for index, answer in zip(indices, answers, strict=True):
                try:
                    waiting[index] = trainings[index].send(answer)
                except StopIteration as end:
                    results[index] = end.value
    return [results[index] for index in range(len(cases))]


def mean_of(replicas: Sequence[Replica]) -> Tensor:
    """Return the mean of the models, with the deltas that they have yet to apply."""
    total = sum(torch.from_numpy(replica.buffer.live + replica.buffer.received) for replica in replicas)
    return torch.as_tensor(total)[: len(replicas[0].weights)] / len(replicas)


def _joined(parts: Sequence[Tensor]) -> Tensor:
    return parts[0] if len(parts) == 1 else torch.cat(list(parts))


def _training(case: Case, first: Tensor, watch: Watcher | None) -> _Training:
    script, progress, draws = case.script, ProgressCounter(), torch.Generator().manual_seed(case.seed)
    replicas = [Replica(case, number, first, progress) for number in range(len(case.speeds))]
    nodes, links = (
        [replica.id for replica in replicas],
        (SlowLinks if case.exchange_steps else InstantLinks)(case, replicas),
    )
    moments, computed = torch.zeros(2, len(replicas), len(first)), [0.0] * len(replicas)
    ticks, alone = 0, script.steps * script.accumulation
    run = Run(target=alone * script.batch)
    draw = _Epochs(script, draws).draw if script.rows else functools.partial(script.problem.draw, draws=draws)
    validated: list[tuple[float, Tensor]] = []
    # A plain loop ends with its last step, even if the run is not at its target.
    while run.progress < run.target and not (case.fixed_steps and all(replica.done >= 1 for replica in replicas)):
        pauses = case.pause[0] <= ticks / script.accumulation < case.pause[1]
        ticks, due = ticks + 1, defaultdict(list)
        now = RUN_S * ticks / alone
        links.tick()
        for number, replica in enumerate(replicas):
            replica.count(now, nodes)
            computed[number] += 0 if pauses and number else case.speeds[number]
            if computed[number] >= replica.part:
                computed[number] -= replica.part
                due[replica.part].append(number)
                replica.follow_run(run)
        for part, numbers in due.items():
            stepping = [replicas[number] for number in numbers]
            weights = torch.stack([replica.weights for replica in stepping])
            losses, gradients = yield weights, draw(len(numbers), part * script.batch)
            own = moments if len(numbers) == len(replicas) else moments[:, numbers]
            norms = torch.ones(len(numbers))
            if script.clips and script.optimizer != "SGD":
                gradients *= 1 / (norms := gradients.norm(dim=1).clamp(min=1))[:, None]
            steps = torch.tensor([[replica.header.step + 1.0] for replica in stepping])
            updates = updates_of(script, weights, gradients, own, steps)
            if own is not moments:
                moments[:, numbers] = own
            for replica, norm, *step in zip(stepping, norms.tolist(), losses.tolist(), gradients, updates, strict=True):
                replica.step(now, *step, is_clipped=norm > 1)
        totals = progress.totals()
        run = run._replace(progress=totals.weighted, extra=totals.extra)
        if watch is not None:
            watch(run.progress / run.target, replicas)
        if run.progress < run.target and len(validated) < script.validations * run.progress // run.target:
            validated.append(_validated(script, replicas))
    loss, mean = min([*validated, _validated(script, replicas)], key=lambda one: one[0])
    for replica in replicas:
        replica.buffer.close()
    return Result(mean, loss, alone / ticks)


def _validated(script: Script, replicas: Sequence[Replica]) -> tuple[float, Tensor]:
    loss = script.problem.held_out_loss(mean := mean_of(replicas))
    return loss if math.isfinite(loss) else math.inf, mean


class _Epochs:
    """A fixed data set, from whose shuffled epochs all replicas take their batches."""

    def __init__(self, script: Script, draws: torch.Generator) -> None:
        self._data = script.problem.draw(1, script.rows, torch.Generator().manual_seed(1))[0]
        self._draws, self._rest = draws, self._data[:0]

    def draw(self, rows: int, batch: int) -> Tensor:
        while len(self._rest) < rows * batch:
            self._rest = torch.cat([self._rest, self._data[torch.randperm(len(self._data), generator=self._draws)]])
        taken, self._rest = self._rest[: rows * batch], self._rest[rows * batch :]
        return taken.unflatten(0, (rows, batch))
