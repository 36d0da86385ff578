"""Spare a small data set the extra samples that would only make the model overfit sooner.

Extra samples make up for a gain that the warm-up or the ceiling holds back, so that the mean of the models travels as
far as one machine's model. But that mean has less noise. If the script's steps are large and mostly noise, its model is
limited by that noise, and not by the distance. The nodes are then ahead of one machine, and each further pass over a
small data set brings them past their best model. So there, a sample counts up to what the gradients' similarity alone
would allow. The constants were chosen by the table `repeats` of `benchmarks/rates`.
"""

from __future__ import annotations

REACH = (0.01, 0.02)
"""The part of the weights' size that a step moves, from which the rule begins to apply, and applies in full."""
SIMILARITY = (0.22, 0.12)
"""The same for the cosine between two gradients."""
EPOCH_STEPS = (150.0, 50.0)
"""The same for the steps in an epoch."""


def noise_limited(reach: float, similarity: float, epoch_steps: float) -> float:
    """Return how far the rule applies to a run that repeats its data, from 0 to 1."""
    return _ramp(reach, *REACH) * _ramp(similarity, *SIMILARITY) * _ramp(epoch_steps, *EPOCH_STEPS)


def _ramp(value: float, at_zero: float, at_one: float) -> float:
    return min(1.0, max(0.0, (value - at_zero) / (at_one - at_zero)))
