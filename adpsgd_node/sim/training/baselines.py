"""Simulate in virtual time the algorithms that AD-PSGD is compared with: all-reduce, D-PSGD and A-PSGD.

All-reduce has a barrier in every step, and one ring over all nodes. A ring all-reduce of B bytes over n nodes takes

    2 (n - 1) / n * B / rate + 2 (n - 1) * latency

on its slowest link (Patarasuk, Yuan 2009). Gradients are sent in buckets, the first ones while the backward pass still
computes the others. So a step is longer only by the part that does not overlap: at least the last bucket.

D-PSGD computes x_i <- sum_j w_ij x_j - rate g_i (Lian et al. 2017, arXiv 1705.09056, algorithm 1). In each round a node
sends its parameters to all neighbors, and computes its gradient meanwhile. Its round ends when the gradient is
computed, the parameters of all neighbors have arrived, and its own have left. So each node waits for its neighbors'
previous round, and a slow node delays its neighbors, then their neighbors. Rounds depend on each other only through
these times. So `Mixing` computes the averages and the arrival times of one round for all nodes at once, even though the
nodes reach the round at different times. Messages of different rounds do not compete for the links.

In A-PSGD, parameter servers apply every gradient as soon as it arrives. The first nodes train, and also serve one part
of the parameters each. A worker pushes its gradient to all servers. Each server applies its part, in order of arrival,
and answers with its current parameters. The worker continues when it has all parts. One update uses 1/n of the learning
rate, so that one step of all n workers moves the parameters as far as one step does under the other algorithms.
"""

from __future__ import annotations

import functools
import itertools
import math
from collections.abc import Callable, Sequence

import numpy as np
import numpy.typing as npt

from adpsgd_node.core.topology import metropolis_weight, topology_named
from adpsgd_node.sim.clock import Clock
from adpsgd_node.sim.training.base import SimulatedTraining
from adpsgd_node.sim.training.link import LinkTable, Transfer, Transfers
from adpsgd_node.sim.training.objective import Vector
from adpsgd_node.sim.training.scenario import TrainingScenario

BUCKET_BYTES = 25 << 20
"""Bytes of gradients per bucket, the default of DistributedDataParallel."""

Flags = npt.NDArray[np.bool_]
Places = npt.NDArray[np.int64]

SPARSE = 16
"""If there are this many times more members than neighbors, the neighbors' rows are gathered; otherwise multiplying by
the full mixing matrix is faster."""


class AllReduceTraining(SimulatedTraining):
    """Training in which all nodes hold the same parameters and step together."""

    def __init__(self, scenario: TrainingScenario) -> None:
        super().__init__(scenario)
        network = scenario.network
        self._ring_s = self._reduce_s()
        self._last_bucket_s = self._ring_s / max(1, math.ceil(network.payload_bytes / BUCKET_BYTES))
        self._bytes_per_step = 2 * (scenario.nodes - 1) * network.payload_bytes  # of all nodes together

    def run(self) -> None:
        scenario, record = self.scenario, self.record
        nodes = range(scenario.nodes)
        # time and node of the first crash, which ends the training
        crash_s, lost = min(((time, node) for node, time in scenario.crashes.items()), default=(math.inf, -1))
        parameters, now = self.objective.start, 0.0
        while not record.complete:
            slowest_s = float(self.times.next_of(nodes).max())
            now += slowest_s + self._exposed_s(slowest_s)
            if now > crash_s:
                noticed = crash_s + scenario.failure.detection_s
                reason = f"{self.names[lost]} crashed at {crash_s:g} s, and an all-reduce needs every node"
                record.end(noticed, parameters[np.newaxis], reason)
                return
            gradients = self.objective.gradients(nodes, parameters)
            parameters = parameters - scenario.learning_rate * gradients.mean(axis=0)
            record.steps += scenario.nodes
            record.exchanges += 1
            record.bytes_sent += self._bytes_per_step
            if record.measurement_due:
                record.measure(now, parameters[np.newaxis])
        record.end(now, parameters[np.newaxis])

    def _reduce_s(self) -> float:
        """Return the seconds that a ring all-reduce takes if nothing overlaps with it."""
        count = self.scenario.nodes
        if count == 1:
            return 0.0
        links = [(node, (node + 1) % count) for node in range(count)]
        rate = min(min(self.links.rate_up(a, b), float(self.links.rate[b])) for a, b in links)
        latency_s = max(self.links.latency_of(a, b) for a, b in links)
        return 2 * (count - 1) / count * self.scenario.network.payload_bytes / rate + 2 * (count - 1) * latency_s

    def _exposed_s(self, slowest_s: float) -> float:
        """Return the seconds that all nodes wait after the slowest one has computed its step."""
        if self.scenario.nodes == 1:
            return 0.0
        network = self.scenario.network
        hidden_s = network.overlap * slowest_s
        return max(self._ring_s - hidden_s, self._last_bucket_s) + network.overhead_s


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


class APsgdTraining(SimulatedTraining):
    """Training with parameter servers: workers wait for the servers, but not for each other."""

    def __init__(self, scenario: TrainingScenario) -> None:
        super().__init__(scenario)
        nodes, servers = scenario.nodes, scenario.servers
        network = scenario.network
        self.parameters: Vector = self.objective.start
        """Parameters on the servers, [dimension]."""
        self._clock = Clock()
        self._transfers = Transfers(self._clock, self.links)
        self._part_bytes = network.payload_bytes / servers
        self._apply_s = network.model_bytes / servers / network.server_bytes_per_s + network.overhead_s
        edges = np.linspace(0, scenario.objective.dimension, servers + 1).astype(int).tolist()
        self._parts = [slice(start, stop) for start, stop in itertools.pairwise(edges)]
        self._free_at = [0.0] * servers  # when each server has applied all that has arrived
        self._versions = [0] * servers  # updates that each server has applied
        self._staleness = 0  # sum over all updates: updates by other workers since the worker's pull
        self._rate = scenario.learning_rate / nodes
        self._pulled: list[Vector] = [self.objective.start for _ in range(nodes)]
        self._seen = [[0] * servers for _ in range(nodes)]  # version of each part at a worker's last pull
        self._gradients: list[Vector] = [self.objective.start for _ in range(nodes)]
        self._applied = [0] * nodes  # servers that have yet to apply a worker's gradient
        self._pending = [0] * nodes  # servers whose answer a worker still waits for
        self._alive = [True] * nodes

    @property
    def staleness_mean(self) -> float | None:
        updates = sum(self._versions)
        return self._staleness / updates if updates else None

    def run(self) -> None:
        for node in range(self.scenario.nodes):
            self._begin_step(node)
        for node, time in self.scenario.crashes.items():
            self._clock.at(time, self._crash, node)
        self._clock.run_until(math.inf)
        assert self.record.ended_s is not None, "the simulation ran out of events before training ended"

    @property
    def _over(self) -> bool:
        """Whether training has ended."""
        return self.record.ended_s is not None

    def _begin_step(self, node: int) -> None:
        """Compute a worker's gradient at the parameters that it has pulled, which takes one step time."""
        self._gradients[node] = self.objective.gradient(node, self._pulled[node])
        self._clock.after(self.times.next_s(node), self._push, node)

    def _push(self, node: int) -> None:
        """Send a worker's gradient to all servers, to each its part."""
        if self._over or not self._alive[node]:
            return
        servers = self.scenario.servers
        self._applied[node] = self._pending[node] = servers
        for turn in range(servers):  # each worker starts with another server: they would all wait for the first
            server = (node + turn) % servers
            self._send(node, server, functools.partial(self._pushed, node, server))

    def _send(self, source: int, target: int, arrived: Callable[[], None]) -> None:
        """Send one part of a gradient or of the parameters, and call `arrived` when it is there."""

        def on_its_way(arrival_s: float) -> None:
            self._clock.at(arrival_s, arrived)

        self._transfers.send(Transfer(source, target, self._part_bytes, self._clock.now, on_its_way))

    def _pushed(self, node: int, server: int) -> None:
        """Schedule a server's update with a received part of a gradient, after those that arrived before."""
        if self._over or not self._alive[server]:
            return
        self._free_at[server] = max(self._clock.now, self._free_at[server]) + self._apply_s
        self._clock.at(self._free_at[server], self._apply, node, server)

    def _apply(self, node: int, server: int) -> None:
        """Update a server's part of the parameters with a worker's gradient, and answer with the new parameters."""
        if self._over or not self._alive[server]:
            return
        part = self._parts[server]
        self.parameters[part] -= self._rate * self._gradients[node][part]
        self._staleness += self._versions[server] - self._seen[node][server]
        self._versions[server] += 1
        self._seen[node][server] = self._versions[server]
        answer = self.parameters[part].copy()
        self._send(server, node, functools.partial(self._pull, node, server, answer))
        self._applied[node] -= 1
        if self._applied[node] == 0:
            self._step_made()

    def _step_made(self) -> None:
        """Count a step that all servers have applied. Measure the loss, or end the training, if that is due."""
        record = self.record
        record.steps += 1
        if record.measurement_due:
            record.measure(self._clock.now, self.parameters[np.newaxis])
        if record.complete:
            record.end(self._clock.now, self.parameters[np.newaxis])

    def _pull(self, node: int, server: int, answer: Vector) -> None:
        """Store the parameters that a server has answered; begin the next step once all servers have."""
        if self._over or not self._alive[node]:
            return
        self._pulled[node][self._parts[server]] = answer
        self._pending[node] -= 1
        if self._pending[node] == 0:
            self.record.exchanges += 1
            self.record.bytes_sent += 2 * self.scenario.network.payload_bytes
            self._begin_step(node)

    def _crash(self, node: int) -> None:
        """Crash a node: training continues without a worker, but stops without a server."""
        self._alive[node] = False
        if self._over:
            return
        if node < self.scenario.servers:
            reason = f"{self.names[node]}, a parameter server, crashed at {self._clock.now:g} s"
            self._clock.after(self.scenario.failure.detection_s, self._stop, reason)

    def _stop(self, reason: str) -> None:
        """End the training early."""
        if not self._over:
            self.record.end(self._clock.now, self.parameters[np.newaxis], reason)


class Mixing:
    """The topology among the members of a round, with mixing weights and the transfer times of its messages.

    `degree` is the largest number of neighbors. Arrays [members, degree] have one column, or slot, per neighbor, in the
    order in which a node sends: the next member first, so that not all nodes send to the same one at once.
    """

    def __init__(self, scenario: TrainingScenario, links: LinkTable, members: Sequence[int]) -> None:
        names = [scenario.names[node] for node in members]
        place = {name: index for index, name in enumerate(names)}
        topology = topology_named(scenario.topology)
        found = [[place[name] for name in topology.neighbors(names, own)] for own in names]
        degrees = [len(row) for row in found]
        count = len(members)
        self.degree = max(degrees, default=0)
        self.neighbors: Places = np.zeros((count, self.degree), dtype=np.int64)
        """Index of the member in each slot; 0 in unused slots."""
        self._used: Flags = np.zeros((count, self.degree), dtype=np.bool_)
        self._weights: Vector = np.zeros((count, self.degree))
        for own, row in enumerate(found):
            row.sort(key=lambda other, own=own: (other - own) % count)  # type: ignore[misc]
            self.neighbors[own, : len(row)] = row
            self._used[own, : len(row)] = True
            self._weights[own, : len(row)] = [metropolis_weight(len(row), degrees[other]) for other in row]
        self._full: Vector | None = None
        self._time_links(scenario.network.payload_bytes, links, np.array(members, dtype=np.int64))

    def _time_links(self, count_bytes: int, links: LinkTable, nodes: Places) -> None:
        """Compute each message's seconds on the sender's uplink, in latency, and on the receiver's downlink."""
        own, other = nodes[:, np.newaxis], nodes[self.neighbors]
        rate = np.broadcast_to(links.rate[own], other.shape)
        if links.rate_matrix is not None:
            rate = np.minimum(rate, links.rate_matrix[own, other])
        latency_s = links.latency_s if links.latency_matrix_s is None else links.latency_matrix_s[own, other]
        self._up_s: Vector = np.where(self._used, count_bytes / rate, 0.0)
        self._latency_s: Vector = np.where(self._used, latency_s, 0.0)
        self._down_s: Vector = count_bytes / links.rate[nodes]
        # in which slot each member's neighbor sends to it
        members = np.arange(len(nodes))[:, np.newaxis]
        slot_of = np.zeros((len(nodes), len(nodes)), dtype=np.int64)
        slots = np.broadcast_to(np.arange(self.degree), self.neighbors.shape)
        slot_of[np.broadcast_to(members, slots.shape)[self._used], self.neighbors[self._used]] = slots[self._used]
        self._receiver_slot: Places = slot_of[self.neighbors, members]

    def departures(self, start_s: Vector) -> Vector:
        """Return when the message of each slot has left its sender, which sends one after the other from `start_s`."""
        return start_s[:, np.newaxis] + np.cumsum(self._up_s, axis=1)

    def arrivals(self, sent_s: Vector, lost_s: Vector) -> tuple[Vector, Flags]:
        """Return when each member has received its last message, and the slots whose messages never arrive.

        sent_s: the result of `departures`; lost_s: when each member crashes, infinite if it does not.
        """
        sender, slot = self.neighbors, self._receiver_slot  # of the message that arrives in each slot
        sent = sent_s[sender, slot]
        missing: Flags = self._used & (sent > lost_s[sender])
        comes = self._used & ~missing
        # when the first byte of each message arrives, and when the last byte of all does, if the downlink is free
        first = np.where(comes, sent - self._up_s[sender, slot] + self._latency_s[sender, slot], math.inf)
        last = np.where(comes, sent + self._latency_s[sender, slot], -math.inf).max(axis=1, initial=-math.inf)
        # The downlink serves messages in order of arrival. It is done at the maximum over q of the q-th arrival plus
        # the transfer times of all messages from the q-th on.
        first.sort(axis=1)
        following = comes.sum(axis=1)[:, np.newaxis] - np.arange(self.degree)
        through = np.where(following > 0, first, -math.inf) + following * self._down_s[:, np.newaxis]
        return np.maximum(last, through.max(axis=1, initial=-math.inf)), missing

    def delivered(self, missing: Flags, alive: Flags) -> int:
        """Count the messages that reached live members."""
        return int((self._used & ~missing)[alive].sum())

    def drop(self, missing: Flags) -> None:
        """Move the weight of each missing message to the receiver's own parameters, in this and all later rounds."""
        if (self._weights[missing] > 0).any():
            self._weights[missing] = 0.0
            self._full = None

    def mix(self, values: Vector) -> Vector:
        """Return the weighted average of each member's `values` and its neighbors', [members, dimension]."""
        own = 1.0 - self._weights.sum(axis=1)
        if self.degree * SPARSE < len(values):
            mixed: Vector = own[:, np.newaxis] * values
            for slot in range(self.degree):
                mixed += self._weights[:, slot, np.newaxis] * values[self.neighbors[:, slot]]
            return mixed
        if self._full is None:
            self._full = np.diag(own)
            members = np.arange(len(values))[:, np.newaxis]
            np.add.at(self._full, (np.broadcast_to(members, self.neighbors.shape), self.neighbors), self._weights)
        product: Vector = self._full @ values
        return product
