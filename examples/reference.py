"""AD-PSGD in one process, in plain PyTorch: `python examples/reference.py`.

"Line N" is a line of algorithm 1 in Lian et al. 2018, arXiv 1710.06952. adpsgd-node computes the same numbers with a
process for each worker; docs/internals/architecture.md says where.
"""

import copy
import random
from collections.abc import Iterable, Iterator

import torch
from torch import Tensor, nn

WORKERS, RATE = 4, 0.05


def draw_schedule(iterations: int) -> Iterator[tuple[int, int]]:
    """Yield a worker whose gradient is ready, and one of its neighbors on a ring. Worker 0 is ten times slower."""
    for _ in range(iterations):  # line 1
        (worker,) = random.choices(range(WORKERS), weights=[1] + [10] * (WORKERS - 1))  # line 2
        yield worker, (worker + random.choice((-1, 1))) % WORKERS


def compute_gradient(model: nn.Module, batches: Iterator[tuple[Tensor, Tensor]]) -> None:
    inputs, targets = next(batches)  # line 3
    model.zero_grad()
    nn.functional.mse_loss(model(inputs), targets).backward()  # line 4


@torch.no_grad()
def average(one: nn.Module, other: nn.Module) -> None:
    """Move two models to their mean. The deltas are opposites, so the sum of all models stays the same."""
    for mine, theirs in zip(one.parameters(), other.parameters(), strict=True):
        delta = (theirs - mine) / 2
        mine += delta
        theirs -= delta


def train(model: nn.Module, batches: Iterator[tuple[Tensor, Tensor]], schedule: Iterable[tuple[int, int]]) -> None:
    models = [copy.deepcopy(model) for _ in range(WORKERS)]
    optimizers = [torch.optim.SGD(one.parameters(), lr=RATE) for one in models]
    for one in models:
        compute_gradient(one, batches)
    for worker, neighbor in schedule:
        average(models[worker], models[neighbor])  # line 5
        optimizers[worker].step()  # line 6; others may have averaged with this worker while it computed the gradient
        compute_gradient(models[worker], batches)  # for its next turn; nobody waits for it
    with torch.no_grad():
        for result, *parameters in zip(model.parameters(), *(one.parameters() for one in models), strict=True):
            result.copy_(torch.stack(parameters).mean(0))  # line 8


def draw_batches() -> Iterator[tuple[Tensor, Tensor]]:
    while True:
        inputs = torch.randn(32, 8)
        yield inputs, inputs.sum(1, keepdim=True).tanh()


if __name__ == "__main__":
    network = nn.Sequential(nn.Linear(8, 32), nn.Tanh(), nn.Linear(32, 1))
    inputs, targets = next(draw_batches())
    before = nn.functional.mse_loss(network(inputs), targets).item()
    train(network, draw_batches(), draw_schedule(2000))
    print(f"loss {before:.3f} -> {nn.functional.mse_loss(network(inputs), targets).item():.3f}")
