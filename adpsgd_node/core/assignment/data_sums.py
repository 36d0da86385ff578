"""Detect that two nodes have different training sets, by comparing sums over the same few samples of each.

The trainer computes the sums (`trainer/data/data_sums.py`). A joining node compares them with the run's before it takes
the model (`core/joining/run_data.py`). Daemons also send them with their gossip about samples, for a warning.
"""

from __future__ import annotations

from dataclasses import dataclass

SAMPLES = 16
"""Number of samples that are summed. They are spread evenly over the data set."""
FIELDS = 6
"""Most fields of a sample, such as its input and its label, that get a sum each."""
MAX_NUMBERS = 2 * SAMPLES * FIELDS
"""Greatest length of `DataSums.values`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DataSums:
    """Describes the training set with which a script begins."""

    values: tuple[float, ...] = ()
    """A flat sequence of (sum, tolerance) pairs: the pairs for the first field of all `SAMPLES`, then those for the
    second field, and so on. NaN stands for a sample that was not read, or a field that is not equal when read twice.
    Empty if the data could not be read."""
    size: int = 0
    """Samples in the data set."""
    augmented: int = 0
    """Bit n is set if field n depends on the seed of the global random generators."""
    platform: int = 0
    """Digest of what decides which random numbers a seed gives: dtypes, versions of libraries, kind of processor."""
    resumed: bool = False
    """Whether the script has resumed from a checkpoint, and so may begin with only the rest of an epoch."""
    varies: bool = False
    """Whether the script had other samples in a later epoch."""


NO_SUMS = DataSums()


def differ(ours: DataSums, theirs: DataSums, *, exact_only: bool = False) -> bool:
    """Return whether the sums show that two nodes have different data; False if they cannot be compared.

    One difference in a sum without a tolerance, as of a label or a text, is enough. Sums with a tolerance must differ
    in two samples, because a rare augmentation with its own random generator may have changed one sample without being
    recognized as random.

    exact_only: leave out the sums that have a tolerance.
    """
    if len(ours.values) != len(theirs.values):  # with a further field, the same positions mean other fields
        return False
    if ours.size != theirs.size and min(ours, theirs, key=lambda sums: sums.size).resumed:
        return False
    is_augmented_alike = (ours.platform, ours.augmented) == (theirs.platform, theirs.augmented)
    left_out = 0 if is_augmented_alike else ours.augmented | theirs.augmented
    differing = set()
    for at in range(0, len(ours.values) - 1, 2):
        field, sample = divmod(at // 2, SAMPLES)
        tolerance = max(ours.values[at + 1], theirs.values[at + 1])
        if not left_out >> field & 1 and abs(ours.values[at] - theirs.values[at]) > tolerance:  # false for NaN
            if not tolerance:
                return True
            differing.add(sample)
    return len(differing) > 1 and not exact_only
