"""Find out whether a sampler repeats its batches, as that of GRPO does for the steps that share one generation."""

from __future__ import annotations

import functools
from collections.abc import Callable, Hashable

MAX_PERIOD = 256
"""Most batches between a batch and its repetition."""


def group_length(batch: Callable[[int], Hashable], length: int) -> int:
    """Return the number of batches in each group of repeats, such as 3 for AAABBB and 4 for ABABCDCD; 1: no repeats.

    batch: returns the indices of the batch with a number below `length`. There must be at least two groups, and the
    last one may be shorter than the others.
    """
    batch, group = functools.cache(batch), 1
    while (larger := _repeats_of(batch, length, group)) > group:  # groups may be repeated in turn: AABBAABB
        group = larger
    return group


def _repeats_of(batch: Callable[[int], Hashable], length: int, unit: int) -> int:
    """Return the batches in a group that repeats one or more units of so many batches; `unit` if there is none."""
    period = next((at for at in range(unit, min(length, MAX_PERIOD + 1), unit) if batch(at) == batch(0)), 0)
    if not period:
        return unit
    group = next((at for at in range(period, length) if batch(at) != batch(at - period)), length)
    if group % period or 2 * group > length:
        return unit
    repeated = (at for at in range(length - length % group) if at % group >= period)
    return group if all(batch(at) == batch(at - period) for at in repeated) else unit
