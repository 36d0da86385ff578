"""Show the script the gain: as a factor on its learning rate, and as the weight of its samples."""

from __future__ import annotations

from adpsgd_node.core.gain.rule import Gain, OuterRule
from adpsgd_node.core.run.progress import Totals
from adpsgd_node.core.run.run_state import Run
from adpsgd_node.model_buffer import Header


def sample_weight(gain: Gain, run: Run, totals: Totals, *, own: bool = False) -> float:
    """Return how much one sample counts toward the run's target at present. own: one of this node."""
    return max(gain.own_weight if own else gain.weight, least_weight(run, totals))


def least_weight(run: Run, totals: Totals) -> float:
    """Return the weight that spreads the extra samples which the run may still train evenly over its rest."""
    spare, left = run.max_extra - totals.extra, max(0, run.target_samples - totals.weighted)
    return left / (left + spare) if spare > 0 else 1.0


def publish(header: Header, gain: Gain, run: Run, totals: Totals, weighted_target: int) -> OuterRule:
    """Write the gain and the run's weighted progress into the script's header, and return the outer steps' rule.

    Call this before the run's other counters are written, as the script computes its extra samples from both.
    """
    done = min(1.0, totals.weighted / weighted_target) if weighted_target else 0.0
    header.rate_factor, header.weight = gain.rate_factor(done), sample_weight(gain, run, totals, own=True)
    header.weighted_target, header.weighted_samples = weighted_target, totals.weighted
    return gain.outer_rule(done)
