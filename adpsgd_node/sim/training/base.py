"""Define the base class of the simulated training algorithms."""

from __future__ import annotations

from abc import ABC, abstractmethod

import numpy as np

from adpsgd_node.codecs import codec_named
from adpsgd_node.sim.training.compute import StepTimes
from adpsgd_node.sim.training.link import link_table
from adpsgd_node.sim.training.objective import Objective, Vector
from adpsgd_node.sim.training.record import Record
from adpsgd_node.sim.training.scenario import TrainingScenario


class SimulatedTraining(ABC):
    """Base class of a simulated algorithm: `run` trains all nodes in virtual time, and fills `record`."""

    def __init__(self, scenario: TrainingScenario) -> None:
        self.scenario = scenario
        self.names = scenario.names
        self.times = StepTimes(scenario)
        self.links = link_table(scenario)
        self.objective = Objective(scenario)
        self.record = Record(scenario, self.objective)
        self._codec = codec_named(scenario.network.codec)

    @property
    def staleness_mean(self) -> float | None:
        """Return the mean staleness of gradients in updates; None if the algorithm does not measure it."""
        return None

    def round_trip(self, values: Vector) -> Vector:
        """Return `values` as the receiver decodes them; unchanged under fp32, whose rounding is not simulated."""
        if self._codec.lossless:
            return values
        encoded = self._codec.encode(values.astype(np.float32).ravel()).tobytes()
        return self._codec.decode(encoded, values.size).astype(np.float64).reshape(values.shape)

    @abstractmethod
    def run(self) -> None:
        """Train until all steps are done, or no node can continue."""
