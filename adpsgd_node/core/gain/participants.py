"""Count the nodes that average their models, n, and their speed in units of the fastest machine, m."""

from __future__ import annotations

import math
from collections.abc import Iterable

from adpsgd_node.core.gain.instability import ADAPTATION_PER_EXCHANGE, RECOVERY_STEPS
from adpsgd_node.core.run.progress import ProgressEntry, Speeds
from adpsgd_node.ids import NodeId

LATELY_S = 2.0
LATELY_INTERVALS = 4.0
"""A node takes part in the averaging for so many seconds, or so many of its usual intervals, after an exchange."""


class Activity:
    """A number that grows while one node takes part in the averaging. All nodes count n from these numbers."""

    def __init__(self) -> None:
        self.count = 0
        self._chunks = self._step = 0
        self._averaged_step = -math.inf
        """The node's step when it last averaged a chunk."""

    def update(self, chunks: int, step: int, interval_steps: float) -> None:
        """Record the chunks that the node has averaged so far, its step, and its usual steps between two exchanges."""
        if chunks != self._chunks:
            self._averaged_step = step
        # Peers cannot tell the usual pause between two rare exchanges from a failure. Only this node knows its
        # interval, so its steps keep the number growing until an exchange is overdue.
        pauses = step != self._step and step - self._averaged_step < LATELY_INTERVALS * interval_steps
        self.count += chunks != self._chunks or pauses
        self._chunks, self._step = chunks, step

    def steps_left(self, step: int, interval_steps: float, steps_per_s: float) -> int:
        """Return for how many further steps the node takes part in the averaging if it averages nothing more."""
        last = self._averaged_step + LATELY_INTERVALS * interval_steps + LATELY_S * steps_per_s
        return math.ceil(max(0.0, last - step))


class MeanSpeed:
    """One node's estimate of a speed relative to the fastest node's: the mean speed m / n, or its own, 1 / t.

    Too high an m only costs time. Too low a one raises the rate and rushes through the schedule, and during a
    warm-up, a hundred such steps spoil the final loss. Measured speeds err to that side: a node knows its own steps at
    once, but hears of the others' late, above all on a slow link and after all scripts have paused. So the estimate
    begins at 1, rises at once, and falls only over about ten exchanges, each of which brings news.
    """

    def __init__(self, first_steps: int = 0) -> None:
        """first_steps: the node's steps during which the estimate is simply the measured speed."""
        self._first_steps = first_steps
        self.value = self._measured = 1.0
        self._step = self._exchanged_step = 0

    def measure(self, speed: float, step: int) -> None:
        """Record the measured speed at this step of the node. Without exchanges, only steps move the estimate."""
        self._measured = speed
        self._follow(1.0 if step < self._first_steps else (step - self._step) / RECOVERY_STEPS)
        self._step = step

    def exchanged(self, step: int) -> None:
        """Record an exchange. One without a step since the last does not count, as a pause says nothing of speeds."""
        if step > self._exchanged_step:
            self._exchanged_step = step
            self._follow(ADAPTATION_PER_EXCHANGE)

    def _follow(self, part: float) -> None:
        self.value = max(self._measured, self.value + part * (self._measured - self.value))


class Participants:
    """Finds n and m from the counters that all nodes share. Call `update` a few times per second."""

    def __init__(self, own: NodeId) -> None:
        self._own = own
        self._steps = Speeds(lambda entry: entry.steps)
        self._own_steps = Speeds(lambda entry: entry.steps)
        """This node's steps without its pauses, which make no gradient stale."""
        self._exchanges = Speeds(lambda entry: entry.exchanges)
        self._samples = Speeds()
        self._batches: dict[NodeId, float] = {}
        """The `batch_part` of each member."""
        self._divided_batch: int | None = None
        """The reference batch, if nodes may divide their steps; 0 if it is not known."""
        self._own_step = 0
        self._first_heard: dict[NodeId, int] = {}
        """This node's step when it first heard that a member averages."""
        self._idle: set[NodeId] = set()
        """The members that average, but have hardly begun to step. They only dilute the steps of the others."""
        self._without_step: set[NodeId] = set()

    def update(
        self, now: float, entries: Iterable[ProgressEntry], reference_batch: int = 0, *, divides: bool = False
    ) -> None:
        """Record the counters of the live members that hold the model, this node included.

        divides: whether the nodes may divide their steps, so that a node's mean step says little of its present one.
        """
        entries = tuple(entries)
        self._divided_batch = reference_batch if divides else None
        if divides:
            self._samples.update(now, entries)
        step = self._own_step = next((entry.steps for entry in entries if entry.node == self._own), 0)
        heard = (entry.node for entry in entries if entry.exchanges)
        self._first_heard = {node: self._first_heard.get(node, step) for node in heard}
        awaited = {node for node, heard_at in self._first_heard.items() if step >= heard_at + LATELY_INTERVALS}
        self._idle = {entry.node for entry in entries if entry.node in awaited and entry.steps < LATELY_INTERVALS}
        self._without_step = {entry.node for entry in entries if not entry.steps}
        self._batches = {entry.node: batch_part(entry, reference_batch) for entry in entries}
        self._steps.update(now, entries)
        self._own_steps.update(now, (entry for entry in entries if entry.node == self._own))
        self._own_steps.forget_pause(self._own)
        self._exchanges.update(now, entries)

    def count(self, now: float) -> tuple[int, float]:
        """Return n and m. If this node averages with no other, n is 1, and m is that of all members."""
        count, nodes = self._counted(now)
        return count, self._machines(nodes, now)

    def machines_at_work(self, now: float) -> float:
        """Return m without the nodes that have yet to make a step."""
        return self._machines(set(self._counted(now)[1]) - self._without_step, now)

    def _counted(self, now: float) -> tuple[int, Iterable[NodeId]]:
        nodes = [node for node in self._batches if self._takes_part(node, now)]
        return (1, self._batches) if self._own not in nodes or len(nodes) == 1 else (len(nodes), nodes)

    def own_steps_per_s(self, now: float) -> float:
        """Return this node's steps in a second; 0 if that is not known."""
        return self._steps.of(self._own, now) or 0.0

    def own_speed(self, now: float) -> float:
        """Return 1 / t: this node's steps for each step of the fastest node, at most 1; 1 if that is not known."""
        own = max(self.own_steps_per_s(now), self._own_steps.of(self._own, now) or 0.0)
        # Without a reference batch, `_speed` is in samples, of which a step may have many.
        speeds = (min(self._speed(node, now) or 0.0, self._steps.of(node, now) or 0.0) for node in self._batches)
        fastest = max(speeds, default=0.0)
        return own / fastest if own and own < fastest else 1.0

    def speed_of_all(self, now: float) -> float:
        """Return the speed of the nodes that average, in units of this node's. One of unknown speed counts as 1."""
        speeds = [self._speed(node, now) for node in self._batches if self._takes_part(node, now)]
        own = self._speed(self._own, now)
        return max(1.0, sum(speed / own if own and speed is not None else 1.0 for speed in speeds))

    def _machines(self, nodes: Iterable[NodeId], now: float) -> float:
        speeds = [self._speed(node, now) for node in nodes]
        fastest = max(filter(None, speeds), default=1.0)
        # A node of unknown speed counts as fast, which errs toward a lower rate and more samples.
        return max(1.0, sum(1.0 if speed is None else speed / fastest for speed in speeds))

    def _speed(self, node: NodeId, now: float) -> float | None:
        """Return a node's speed in steps of at most the reference batch; None if it is not known."""
        steps, batch = self._steps.of(node, now), self._divided_batch
        if steps is None:
            return 0.0 if node in self._idle else None
        if batch is None:
            return steps * self._batches[node]
        samples = self._samples.of(node, now)
        return min(steps, samples / batch) if samples and batch else samples

    def _takes_part(self, node: NodeId, now: float) -> bool:
        # A short run cannot wait until a counter has shown at which intervals it grows.
        if self._own_step < self._first_heard.get(node, -math.inf) + LATELY_INTERVALS:
            return True
        last, interval_s = self._exchanges.grown_at(node), self._exchanges.interval_s(node)
        return last is not None and now - last <= max(LATELY_S, LATELY_INTERVALS * interval_s)


def batch_part(entry: ProgressEntry, reference_batch: int) -> float:
    """Return the part of a step with the run's reference batch that a node's mean step is worth: above 0, at most 1."""
    return (
        min(1.0, entry.samples / entry.steps / reference_batch)
        if entry.samples * entry.steps * reference_batch
        else 1.0
    )
