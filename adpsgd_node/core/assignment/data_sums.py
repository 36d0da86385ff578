"""Compare two nodes' training sets by a few numbers that describe the same few samples of each."""

from __future__ import annotations

SAMPLES = 16
"""Samples that are described, spread evenly over the data set."""
FIELDS = 6
"""Most parts of a sample that are described, such as its input and its label."""
MAX_NUMBERS = 2 * SAMPLES * FIELDS

DataSums = tuple[float, ...]
"""Pairs of a sum and its tolerance: those of the first field of all `SAMPLES`, then those of the second field, and so
on. NaN stands for a field that was not read, or that is random."""


def differ(ours: DataSums, theirs: DataSums) -> bool:
    """Return whether two nodes have different data.

    One label or text that differs is enough. Sums that have a tolerance must differ for two samples, because a rare
    augmentation with a random generator of its own may have changed one sample without being noticed as random.
    """
    differing = set()
    for at in range(0, min(len(ours), len(theirs)) - 1, 2):
        tolerance = max(ours[at + 1], theirs[at + 1])
        if abs(ours[at] - theirs[at]) > tolerance:  # false for NaN
            if not tolerance:
                return True
            differing.add(at // 2 % SAMPLES)
    return len(differing) > 1
