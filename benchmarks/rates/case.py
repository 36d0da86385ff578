"""Describe a training script, and the simulated machines on which the harness runs it."""

from __future__ import annotations

import math
from dataclasses import dataclass

from rates.model import Problem


@dataclass(frozen=True)
class Script:
    """What one machine would train."""

    problem: Problem
    optimizer: str
    learning_rate: float
    batch: int
    """Samples in a micro-batch."""
    steps: int
    accumulation: int = 1
    floor: float = 0.1
    """The last learning rate, as a part of the highest."""
    warm_up: float = 0.05
    """Part of the run before the cosine schedule. Without a warm-up, the schedule is linear, as a Trainer's."""
    beta2: float = 0.95
    clips: bool = True
    """Whether AdamW and Muon get a gradient whose norm is at most 1."""
    weight_decay: float = 0.1
    """The decoupled one of AdamW and Muon."""
    pretraining: Script | None = None
    rows: int = 0
    """The samples of a data set that is read in shuffled epochs. 0: each batch is drawn anew."""
    validations: int = 0
    """If above 0, the script validates so often, and its result is the model with the best validation."""

    def learning_rate_at(self, done: float) -> float:
        """Return the learning rate when the part `done` of the run is trained."""
        if done < self.warm_up:
            return self.learning_rate * (0.1 + 0.9 * done / self.warm_up)
        left = (1 + math.cos(math.pi * done)) / 2 if self.warm_up else 1 - done
        return self.learning_rate * (self.floor + (1 - self.floor) * left)


@dataclass(frozen=True)
class Trial:
    """A gain and an outer momentum that are set by hand, in place of the controller's."""

    gain: int
    """0 for a script whose learning rate suits the replicas already."""
    smoothing: float = 1.0
    memory: float = 1.0
    """The steps over which outer momentum spreads a step."""
    tracking: float = 0.0
    """How many further times outer steps apply the delta of an exchange. The daemon never does that."""


@dataclass(frozen=True)
class Case:
    """One training. Times are given in whole steps of the fastest replica."""

    script: Script
    speeds: tuple[float, ...] = (1,)
    cost: float | None = None
    """The time that an exchange costs, from which the controller chooses the interval. None: each step starts one."""
    exchange_steps: float = 0
    """For a slow link, the time in which it carries two exchanges in int4: one of each role. 0: the link is instant."""
    bits: int = 8
    """For each value on an instant link. With 4, the link counts as distant, and so has the budget of bytes."""
    late: bool = False
    """Whether a delta reaches the script's model one step later, as on a GPU."""
    pause: tuple[int, int] = (0, 0)
    """From when to when all replicas but the first make no steps. They still answer exchanges."""
    outer_momentum: bool = True
    divide: bool = False
    fixed_steps: bool = False
    """True for an unchanged loop or a Trainer, which cannot make more steps than on one machine."""
    adascale: bool = True
    extra_samples: bool = True
    gradients: bool = True
    """False for a script whose gradients cannot be sampled."""
    trial: Trial | None = None
    seed: int = 0
