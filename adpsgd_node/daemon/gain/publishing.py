"""Show the script the gain: as a factor on its learning rate, and as the weight of its samples."""

from __future__ import annotations

from adpsgd_node.core.gain import Gain
from adpsgd_node.core.run_state import Run
from adpsgd_node.model_buffer import Header


def sample_weight(gain: Gain, run: Run) -> float:
    """Return how much one sample counts toward the run's target at present."""
    return 1.0 if run.state.real_target else gain.weight


def publish(header: Header, gain: Gain, run: Run, weighted_samples: int, weighted_target: int) -> float:
    """Write the gain and the run's weighted progress into the script's header, and return the outer momentum.

    Call this before the run's other counters are written, as the script computes its extra samples from both.
    """
    done = min(1.0, weighted_samples / weighted_target) if weighted_target else 0.0
    header.rate_factor, header.weight = gain.rate_factor(done), sample_weight(gain, run)
    header.weighted_target, header.weighted_samples = weighted_target, weighted_samples
    return gain.momentum(done)
