"""Detect that two nodes train on the same batches, by comparing digests of the batches of a few steps.

The trainer computes the digests (`trainer/data/data_sums.py`), and daemons send them with their gossip about samples.
"""

from __future__ import annotations

from collections import Counter

IGNORED_STEPS = 10
"""Steps at the start of a script that are not compared: it may have drawn their batches before it had its own seed."""
COMPARED_STEPS = 24
MAX_SHIFT = 4
"""Most steps by which the same sequence of batches may come later on one node."""

BatchDigests = tuple[int, ...]
"""A digest of 32 bits for each of the `COMPARED_STEPS`; empty if they are not known."""


def are_same(ours: BatchDigests, theirs: BatchDigests) -> bool:
    """Return whether most batches of two nodes are the same, and come in the same order.

    Nodes that draw from a few batches at random agree in some steps by chance. So "most" means more than half of the
    steps that chance does not explain.
    """
    if len(ours) < COMPARED_STEPS or len(theirs) < COMPARED_STEPS:
        return False
    chance = sum(count * (count - 1) for count in Counter(ours).values()) / (len(ours) * (len(ours) - 1))
    pairs = ((one[shift:], other) for shift in range(MAX_SHIFT + 1) for one, other in ((ours, theirs), (theirs, ours)))
    same = max(sum(map(int.__eq__, one, other)) for one, other in pairs)
    return same == COMPARED_STEPS or same > COMPARED_STEPS * (0.5 + chance)
