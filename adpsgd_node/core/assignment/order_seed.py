"""Encode the seed from which all nodes of a run derive the order of its samples.

The node that starts a run fixes the seed once its script has a loader that shuffles. One number holds both the seed and
whether it is fixed: `NO_SEED` < `OPEN_SEED` < any fixed seed. So a node that hears of two numbers keeps the larger one,
which is the later knowledge.
"""

from __future__ import annotations

NO_SEED = 0
"""A stored run without a seed, whose order follows from the run's name alone."""
OPEN_SEED = 1
"""The run has begun, and no node has fixed its seed yet."""
_FIXED = 2
SEEDS = 1 << 48
"""All seeds are below this number. Seed 0, which a script without a seed has too, gives the same order as `NO_SEED`."""
MAX_ORDER_SEED = _FIXED + SEEDS - 1


def encode_seed(seed: int) -> int:
    """Return the number that stands for `seed` as the run's fixed seed."""
    return _FIXED + seed


def decode_seed(number: int) -> int | None:
    """Return the seed that `number` encodes, or None for `NO_SEED`. The number must not be `OPEN_SEED`."""
    return None if number == NO_SEED else number - _FIXED
