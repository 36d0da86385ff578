"""Record the steps, traffic, loss and consensus distance of a simulated training."""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np

from adpsgd_node.sim.training.objective import Objective, Vector
from adpsgd_node.sim.training.scenario import TrainingScenario

MEASUREMENTS = 1000
"""Approximate number of times that loss and consensus distance are measured in a run."""
MAX_POINTS = 4 * MEASUREMENTS
"""Most measurements kept."""


@dataclass(frozen=True, slots=True)
class TrainingPoint:
    """One measurement of the models."""

    time_s: float
    samples: int
    loss: float
    """Loss of the averaged model."""
    consensus_distance: float


class Record:
    """Counters and measurements of one simulation."""

    def __init__(self, scenario: TrainingScenario, objective: Objective) -> None:
        self.steps = 0
        """Steps of all nodes together."""
        self.bytes_sent = 0
        """Bytes of parameters and gradients received by all nodes together."""
        self.exchanges = 0
        """Completed exchanges, averagings of one node with its neighbors, pairs of push and pull, or all-reduces."""
        self.declined = 0
        self.broken = 0
        self.points: list[TrainingPoint] = []
        """Measurements in order of time. Whenever there are `MAX_POINTS`, every second one is dropped."""
        self.reached: TrainingPoint | None = None
        """First measurement with the loss at or below the target."""
        self.stopped = ""
        """Why training ended early, with the name of the crashed node; empty if it did not."""
        self.ended_s: float | None = None
        """Simulated time at which training ended; None while it runs."""
        self.final: Vector = np.empty((0, 0))
        """Models of the surviving nodes at the end, [nodes, dimension]."""
        self._objective = objective
        self._batch = scenario.batch
        self._steps_total = scenario.steps_total
        self._target = scenario.objective.target
        self._stops = scenario.objective.stop_at_target
        self._every = scenario.nodes if self._stops else max(scenario.nodes, scenario.steps_total // MEASUREMENTS)
        self._next_measurement = self._every

    @property
    def complete(self) -> bool:
        """Return whether all steps are done, or the target is reached and training ends there."""
        return self.steps >= self._steps_total or (self._stops and self.reached is not None)

    @property
    def measurement_due(self) -> bool:
        """Return whether enough steps have passed since the last measurement."""
        return self.steps >= self._next_measurement

    def measure(self, now: float, models: Vector) -> None:
        """Record the loss of the average of `models`, [live nodes, dimension], and their consensus distance."""
        self._next_measurement = self.steps + self._every
        loss = self._objective.loss(models.mean(axis=0))
        point = TrainingPoint(now, self.steps * self._batch, loss, consensus_distance(models))
        if self.reached is None and loss <= self._target:
            self.reached = point
        if len(self.points) >= MAX_POINTS:
            del self.points[1::2]
        self.points.append(point)

    def end(self, now: float, models: Vector, stopped: str = "") -> None:
        """Record that training ended at time `now`; `stopped`: why it ended early, if it did."""
        self.ended_s, self.final, self.stopped = now, models.copy(), stopped
        if len(models) and not (self.points and self.points[-1].samples == self.steps * self._batch):
            self.measure(now, models)


def consensus_distance(models: Vector) -> float:
    """Return the root mean square distance of models from their mean, relative to the norm of the mean.

    models: [nodes, dimension].
    """
    mean = models.mean(axis=0)
    spread = math.sqrt(float(np.mean(np.sum((models - mean) ** 2, axis=1))))
    norm = float(np.linalg.norm(mean))
    if spread == 0.0:
        return 0.0
    return spread / norm if norm > 0 else math.inf
