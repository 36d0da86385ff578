"""Make a sample count the same on nodes whose batches differ.

The *reference* is the batch of the node that began the run: the script's learning rate and its numbers of steps are
taken to be written for that batch. For a node whose batch is r times the reference, with the run's gain:

    r < 1   its rate is multiplied by r for SGD (Goyal et al. 2017, arXiv 1706.02677), and by sqrt(r) for adaptive
            optimizers (Malladi et al. 2022, arXiv 2205.10287). Its decoupled weight decay per sample stays the same.
    r > 1   its rate stays, as a higher one may diverge. Its samples count 1/r as much instead.

If a script has scaled its rate with its batch by itself, only the remaining part of r applies.
"""

from __future__ import annotations

import math
from typing import NamedTuple

ALIKE = 1.1
"""Batches within this ratio need no adjustment. For batches of varying size, each node only has an estimate."""


class StepSize(NamedTuple):
    """What a script shows of its optimizer steps when it begins. Each value is 0 while it is not known."""

    batch: int = 0
    """Samples in a usual step, with gradient accumulation and over all ranks."""
    rate: float = 0.0
    """The base learning rate of the first parameter group."""
    epoch_steps: int = 0
    """Steps in an epoch."""
    steps: int = 0
    """The length of the script's loop, or else of its schedule, if the script gives that in steps."""
    rows: int = 0
    """Rows of the model's input in a step, if the batch is not known. They need not be samples."""


class Adjustment(NamedTuple):
    """The factors by which a node makes up for a batch that differs from the reference. None is above 1."""

    rate: float = 1.0
    """On the learning rate."""
    decay: float = 1.0
    """On `weight_decay`, if the decay is decoupled, and so multiplied by the rate as well."""
    weight: float = 1.0
    """On what a sample counts toward the run's progress."""


def batch_ratio(own: StepSize, reference: StepSize) -> float:
    """Return r, a node's batch divided by the reference; 1 if either is not known."""
    return own.batch / reference.batch if own.batch and reference.batch else 1.0


def adjustment(own: StepSize, reference: StepSize, *, adaptive: bool) -> Adjustment:
    """Return a node's factors. adaptive: whether its optimizer divides by the size of the gradients."""
    ratio = batch_ratio(own, reference)
    scaled = own.rate / reference.rate if own.rate and reference.rate else 1.0
    # The ratio of batches that the script's own rate suits. Only a change toward r counts, and only up to r.
    suited = min(max(scaled * scaled if adaptive else scaled, min(1.0, ratio)), max(1.0, ratio))
    rest = ratio / suited
    if 1 / ALIKE < rest < ALIKE:
        return Adjustment()
    if rest > 1:
        return Adjustment(weight=1 / rest)
    rate = math.sqrt(rest) if adaptive else rest
    return Adjustment(rate=rate, decay=rest / rate)


def counts_reference_steps(own: StepSize, reference: StepSize) -> bool | None:
    """Return whether a script's numbers of steps are meant for the reference batch; None if nothing shows that.

    A constant such as `max_steps=400` is the same on all nodes. But `epochs * len(loader)` is already in steps of the
    node's own batch. So the reading applies by which the script is more nearly as long as that of the first node.
    """
    if not (own.steps and reference.steps):
        return None
    length = own.steps / reference.steps
    return abs(math.log(length)) <= abs(math.log(length * batch_ratio(own, reference)))
