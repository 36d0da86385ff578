"""Detect that two nodes have different training sets, by comparing sums over the same few samples of each.

The trainer computes the sums (`trainer/data/data_sums.py`), and daemons send them with their gossip about samples.
"""

from __future__ import annotations

SAMPLES = 16
"""Number of samples that are summed. They are spread evenly over the data set."""
FIELDS = 6
"""Most fields of a sample, such as its input and its label, that get a sum each."""
MAX_NUMBERS = 2 * SAMPLES * FIELDS
"""Greatest length of `DataSums`."""

DataSums = tuple[float, ...]
"""A flat sequence of (sum, tolerance) pairs: the pairs for the first field of all `SAMPLES`, then those for the second
field, and so on. NaN stands for a field that was not read, or that is random."""


def differ(ours: DataSums, theirs: DataSums) -> bool:
    """Return whether the sums show that two nodes have different data.

    One difference in a sum without a tolerance, as of a label or a text, is enough. Sums with a tolerance must differ
    in two samples, because a rare augmentation with its own random generator may have changed one sample without being
    recognized as random.
    """
    differing = set()
    for at in range(0, min(len(ours), len(theirs)) - 1, 2):
        tolerance = max(ours[at + 1], theirs[at + 1])
        if abs(ours[at] - theirs[at]) > tolerance:  # false for NaN
            if not tolerance:
                return True
            differing.add(at // 2 % SAMPLES)
    return len(differing) > 1
