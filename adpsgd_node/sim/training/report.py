"""Summarize a simulated training."""

from __future__ import annotations

import math
from dataclasses import dataclass

from adpsgd_node.settings.setting import choice
from adpsgd_node.sim.training.base import SimulatedTraining
from adpsgd_node.sim.training.record import consensus_distance
from adpsgd_node.sim.training.scenario import SimulatedAlgorithm


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainingReport:
    """Results of one simulation. None: not measured, or not finite because training diverged."""

    algorithm: str
    nodes: int
    topology: str
    straggler: float
    """Slowdown of the slowest node: 10 if its steps take ten times as long as usual."""
    seed: int
    steps_total: int
    """Steps of all nodes together."""
    samples_total: int
    duration_s: float
    """Simulated seconds from the start to the end."""
    samples_per_s: float
    ideal_fraction: float
    """Throughput divided by that of nodes that never wait."""
    speedup: float
    """Throughput divided by that of a single node without slowdown."""
    time_to_target_s: float | None
    samples_to_target: int | None
    """Seconds and samples until the loss of the averaged model was first measured at or below the target."""
    final_loss: float | None
    """Loss of the averaged model: 1 at the start, 0 at the optimum."""
    consensus_distance: float | None
    """Root mean square distance of the models from their mean, relative to the norm of the mean."""
    bytes_per_node: float
    """Bytes of parameters and gradients received, divided by the number of nodes."""
    exchanges: int
    """Completed exchanges (ad-psgd), averagings of one node with its neighbors (d-psgd), pairs of push and pull
    (a-psgd), or all-reduces."""
    declined: int
    broken: int
    staleness_mean: float | None
    """Mean number of updates by other workers between a worker's pull and its next push; a-psgd only."""
    stopped: str
    """Why training ended early; empty if it did not."""

    def lines(self) -> list[str]:
        """Format the results as lines of text."""
        target = "not reached"
        if self.time_to_target_s is not None:
            target = f"reached after {_short(self.time_to_target_s)} s, {self.samples_to_target} samples"
        graph = f", {self.topology}" if SimulatedAlgorithm(self.algorithm).on_graph else ""
        rows = [
            f"{self.nodes} nodes, {self.algorithm}{graph}, seed {self.seed}",
            f"throughput:            {_short(self.samples_per_s)} samples/s, "
            f"{100 * self.ideal_fraction:.1f} % of the rate without waiting, {_short(self.speedup)} times one node",
            f"simulated:             {_short(self.duration_s)} s, {self.steps_total} steps",
            f"target loss:           {target}",
            f"final loss:            {_short(self.final_loss)}",
            f"consensus distance:    {_short(self.consensus_distance)}",
            f"bytes per node:        {_short(self.bytes_per_node)}",
            f"exchanges:             {self.exchanges} complete, {self.declined} declined, {self.broken} broken",
        ]
        if self.staleness_mean is not None:
            rows.append(f"staleness:             {_short(self.staleness_mean)} updates")
        if self.stopped:
            rows.append(f"stopped:               {self.stopped}")
        return rows


def summarize(training: SimulatedTraining) -> TrainingReport:
    """Summarize a finished training."""
    scenario, record, times = training.scenario, training.record, training.times
    duration_s = record.ended_s
    assert duration_s is not None, "the training has not run"
    steps_per_s = record.steps / duration_s if duration_s > 0 else 0.0
    slowdowns = scenario.slowdowns
    usual_s = times.mean_s[0] / slowdowns.get(0, 1.0)  # step time of a node without slowdown
    reached = record.reached
    last = record.points[-1] if record.points and len(record.final) else None
    return TrainingReport(
        algorithm=choice(scenario.algorithm),
        nodes=scenario.nodes,
        topology=scenario.topology,
        straggler=max(slowdowns.values(), default=1.0),
        seed=scenario.seed,
        steps_total=record.steps,
        samples_total=record.steps * scenario.batch,
        duration_s=duration_s,
        samples_per_s=steps_per_s * scenario.batch,
        ideal_fraction=steps_per_s / times.ideal_rate,
        speedup=steps_per_s * usual_s,
        time_to_target_s=reached.time_s if reached else None,
        samples_to_target=reached.samples if reached else None,
        final_loss=_finite(last.loss) if last else None,
        consensus_distance=_finite(consensus_distance(record.final)) if last else None,
        bytes_per_node=record.bytes_sent / scenario.nodes,
        exchanges=record.exchanges,
        declined=record.declined,
        broken=record.broken,
        staleness_mean=training.staleness_mean,
        stopped=record.stopped,
    )


def _finite(value: float) -> float | None:
    return value if math.isfinite(value) else None


def _short(value: float | None) -> str:
    return "not measured" if value is None else f"{value:.4g}"
