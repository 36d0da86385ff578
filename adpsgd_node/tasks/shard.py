"""Split a training set into one shard per node. All nodes compute the same split, as only the seed decides it."""

from __future__ import annotations

import argparse
import enum
import math
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

SHARD_FORMS = "global, iid or dirichlet:ALPHA with ALPHA above 0"
MAX_SHARDS = 4096

Counts = npt.NDArray[np.int64]
"""Number of samples of each label, in the order of the labels."""


class ShardKind(enum.Enum):
    GLOBAL = enum.auto()
    """Every node samples from the whole training set."""
    IID = enum.auto()
    """Every node samples from its own part, assigned at random."""
    DIRICHLET = enum.auto()
    """Every node samples from its own part, in which some labels are frequent and others rare."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Sharding:
    """Which part of the training set this node samples from."""

    kind: ShardKind = ShardKind.GLOBAL
    alpha: float = math.inf
    """Concentration of the Dirichlet distribution: the smaller, the fewer labels a shard holds."""
    shards: int = 1
    index: int = 0

    def positions(self, labels: Tensor, seed: int) -> Tensor:
        """Return the sorted positions of this node's samples in a training set with these `labels` [size], int64."""
        match self.kind:
            case ShardKind.GLOBAL:
                return torch.arange(len(labels), device=labels.device)
            case ShardKind.IID:
                return iid_shards(len(labels), self.shards, seed)[self.index]
            case ShardKind.DIRICHLET:
                return dirichlet_shards(labels, self.shards, self.alpha, seed)[self.index]


def add_shard_options(parser: argparse.ArgumentParser) -> None:
    """Add the options `--shard`, `--shards` and `--shard-index`."""
    parser.add_argument(
        "--shard", default="global", metavar="KIND", help=f"how the data is split among the nodes: {SHARD_FORMS}"
    )
    parser.add_argument("--shards", type=int, default=0, help="number of shards, unless global; the same on all nodes")
    parser.add_argument("--shard-index", type=int, default=-1, help="number of this node's shard, from 0")


def sharding_of(parser: argparse.ArgumentParser, options: argparse.Namespace) -> Sharding:
    """Return the sharding that these options describe. Ends the script with a usage error if they are not valid."""
    name, colon, text = options.shard.partition(":")
    try:
        kind = ShardKind[name.upper()]
        alpha = float(text) if colon else math.inf
    except (KeyError, ValueError):
        parser.error(f"--shard {options.shard}: expected {SHARD_FORMS}")
    if bool(colon) != (kind is ShardKind.DIRICHLET) or not alpha > 0 or (colon and math.isinf(alpha)):
        parser.error(f"--shard {options.shard}: expected {SHARD_FORMS}")
    if kind is ShardKind.GLOBAL:
        return Sharding()
    if not 1 <= options.shards <= MAX_SHARDS:
        parser.error(f"--shards {options.shards}: --shard {options.shard} needs a number from 1 to {MAX_SHARDS}")
    if not 0 <= options.shard_index < options.shards:
        parser.error(
            f"--shard-index {options.shard_index}: give each node its own number from 0 to {options.shards - 1}"
        )
    return Sharding(kind=kind, alpha=alpha, shards=options.shards, index=options.shard_index)


def iid_shards(size: int, shards: int, seed: int) -> list[Tensor]:
    """Assign the positions 0 to `size` - 1 at random to disjoint shards, whose sizes differ by at most one."""
    order = torch.from_numpy(_random(seed).permutation(size))
    return [part.sort().values for part in order.tensor_split(shards)]


def dirichlet_shards(labels: Tensor, shards: int, alpha: float, seed: int) -> list[Tensor]:
    """Assign positions so that each shard has its own mixture of labels, drawn from Dir(alpha * p).

    p is the mixture of the whole training set.

    Hsu, Qi and Brown 2019 (arXiv 1909.06335), section 3: all shards have the same size (within one sample), and each
    draws without replacement by its mixture. Once a label is used up, the other weights are scaled to a sum of 1, so
    the last shards get what is left, whatever their mixture. alpha -> 0: one label per shard; large alpha: IID.
    """
    rng = _random(seed)
    size, (kinds, counts) = len(labels), torch.unique(labels, return_counts=True)
    stacks = [rng.permutation(np.flatnonzero(labels.numpy() == kind)) for kind in kinds.numpy()]
    left = counts.numpy().copy()
    concentration = np.maximum(alpha * left / size, np.finfo(np.float64).tiny)
    assigned = []
    for shard in range(shards):
        wanted = size // shards + (shard < size % shards)
        taken = _draw(rng, rng.dirichlet(concentration), left, wanted)
        parts = [stack[count - take : count] for stack, count, take in zip(stacks, left, taken, strict=True)]
        left -= taken
        assigned.append(torch.from_numpy(np.sort(np.concatenate(parts))))
    return assigned


def _draw(rng: np.random.Generator, mixture: npt.NDArray[np.float64], left: Counts, wanted: int) -> Counts:
    """Draw how many samples of each label to take: `wanted` in all, by `mixture`, at most those `left` of a label."""
    taken = np.zeros_like(left)
    while (missing := wanted - int(taken.sum())) > 0:
        open_ = left > taken
        weights = np.where(open_, mixture, 0.0)
        if not weights.sum() > 0:  # all labels of the mixture are used up: draw from those that are left
            weights = np.where(open_, left - taken, 0.0)
        taken += np.minimum(rng.multinomial(missing, weights / weights.sum()), left - taken)
    return taken


def _random(seed: int) -> np.random.Generator:
    """Return a generator for this seed, of which only the lowest 64 bits count: numpy accepts no negative seed."""
    return np.random.default_rng(seed & 0xFFFF_FFFF_FFFF_FFFF)
