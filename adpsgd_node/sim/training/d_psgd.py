"""Simulate D-PSGD in virtual time: x_i <- sum_j w_ij x_j - rate g_i (Lian et al. 2017, arXiv 1705.09056, algorithm 1).

In each round a node sends its parameters to all neighbors, and computes its gradient meanwhile. Its round ends when the
gradient is computed, the parameters of all neighbors have arrived, and its own have left. So each node waits for its
neighbors' previous round, and a slow node delays its neighbors, then their neighbors.

Rounds depend on each other only through these times. So one round is computed for all nodes at once, even though they
reach it at different times. Messages of different rounds do not compete for the links.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np

from adpsgd_node.sim.training.base import SimulatedTraining
from adpsgd_node.sim.training.mixing import Flags, Mixing
from adpsgd_node.sim.training.objective import Vector
from adpsgd_node.sim.training.scenario import TrainingScenario


class DPsgdTraining(SimulatedTraining):
    """Training in which every node averages with all its neighbors in every step."""

    def __init__(self, scenario: TrainingScenario) -> None:
        super().__init__(scenario)
        nodes = scenario.nodes
        self.parameters: Vector = np.tile(self.objective.start, (nodes, 1))
        """Parameters of every member at the start of the round, [members, dimension]."""
        self._members: Sequence[int] = range(nodes)
        self._lost_s: Vector = np.array([scenario.crashes.get(node, math.inf) for node in range(nodes)])
        self._began_s: Vector = np.zeros(nodes)  # when each member starts the round; infinite if it crashed
        self._mixing = Mixing(scenario, self.links, self._members)

    def run(self) -> None:
        record = self.record
        while not record.complete:
            self._leave_out_the_dead()
            if not self._members:
                last = max(self.scenario.crashes, key=lambda node: self.scenario.crashes[node])
                record.end(self.scenario.crashes[last], self.parameters, f"{self.names[last]}, the last node, crashed")
                return
            alive = self._round()
            now_s = float(self._began_s[alive].max(initial=0.0))
            if alive.any() and record.measurement_due:
                record.measure(now_s, self.parameters[alive])
            if record.complete:
                record.end(now_s, self.parameters[alive])

    def _round(self) -> Flags:
        """Run one round; return which members are alive at its end."""
        mixing, network, record = self._mixing, self.scenario.network, self.record
        sent_s = mixing.departures(self._began_s)
        arrived_s, missing = mixing.arrivals(sent_s, self._lost_s)
        # when each member has received all messages and sent its own
        mixed_s = np.maximum(arrived_s, sent_s.max(axis=1, initial=-math.inf))
        if missing.any():  # members that wait for a crashed neighbor continue when they notice
            mixing.drop(missing)
            held_dead_s = (self._lost_s + self.scenario.failure.detection_s)[mixing.neighbors]
            mixed_s = np.maximum(mixed_s, np.where(missing, held_dead_s, -math.inf).max(axis=1))
        if mixing.degree:
            mixed_s = mixed_s + network.overhead_s
        ended_s = np.maximum(self._began_s + self.times.next_of(self._members), mixed_s)
        alive: Flags = ended_s <= self._lost_s
        self.parameters = np.where(alive[:, np.newaxis], self._stepped(), self.parameters)
        record.bytes_sent += network.payload_bytes * mixing.delivered(missing, alive)
        record.exchanges += int(alive.sum())
        record.steps += int(alive.sum())
        self._began_s = np.where(alive, ended_s, math.inf)
        return alive

    def _stepped(self) -> Vector:
        """Return the parameters of every member after the round."""
        gradients = self.objective.gradients(self._members, self.parameters)
        travelled = self.round_trip(self.parameters)
        # With a lossy codec, a node averages its own parameters as others decode them: otherwise the mean drifts.
        moved = self._mixing.mix(travelled) - travelled
        return self.parameters + moved - self.scenario.learning_rate * gradients

    def _leave_out_the_dead(self) -> None:
        """Rebuild the graph without crashed members, once all others have started a round after noticing the crash."""
        dead = np.isinf(self._began_s)
        if not dead.any():
            return
        earliest_s = self._began_s.min()  # infinite if no member is left
        stays = ~dead | (self._lost_s + self.scenario.failure.detection_s > earliest_s)
        if stays.all():
            return
        self._members = [node for node, kept in zip(self._members, stays, strict=True) if kept]
        self.parameters, self._lost_s = self.parameters[stays], self._lost_s[stays]
        self._began_s = self._began_s[stays]
        self._mixing = Mixing(self.scenario, self.links, self._members)
