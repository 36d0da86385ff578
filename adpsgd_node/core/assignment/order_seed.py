"""Encode the seed from which all nodes of a run derive the order of its samples.

The node that starts a run fixes the seed once its script has a loader that shuffles. One number holds the seed and
whether it is fixed, in such a way that of two numbers the larger one is the later knowledge.
"""

from __future__ import annotations

NO_SEED = 0
"""The run began under release 0.3.0 or an earlier one, whose order follows from the run's name alone."""
OPEN_SEED = 1
"""The run has begun, and no node has fixed its seed yet."""
_FIXED = 2
SEEDS = 1 << 48
"""Seeds are below this number. Seed 0, which is also that of a script without a seed, gives the order of `NO_SEED`."""
MAX_ORDER_SEED = _FIXED + SEEDS - 1


def encode_seed(seed: int) -> int:
    """Return the number that says that this seed is fixed."""
    return _FIXED + seed


def decode_seed(number: int) -> int | None:
    """Return the seed in a number other than `OPEN_SEED`; None for `NO_SEED`."""
    return None if number == NO_SEED else number - _FIXED
