"""Compute how fast each node trains, from the sample counters that all nodes share."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable

from adpsgd_node.core.progress import ProgressEntry
from adpsgd_node.ids import NodeId

READINGS = 12
"""Number of counter updates from which a node's speed is computed."""

PATIENCE = 2.0
"""A node that is silent for this many times its usual interval between updates counts as slower from then on."""


class Speeds:
    """The speeds of all members. Call `update` about once per second."""

    def __init__(self, count: Callable[[ProgressEntry], int] = lambda entry: entry.samples) -> None:
        """count: returns the counter whose growth is measured."""
        self._count = count
        self._readings: dict[NodeId, deque[tuple[float, int]]] = {}

    def update(self, now: float, entries: Iterable[ProgressEntry]) -> None:
        """Record the progress of all members. Members without an entry are forgotten."""
        before, self._readings = self._readings, {}
        for entry in entries:
            readings = before.get(entry.node)
            if readings is None:
                readings = deque(maxlen=READINGS)
            count = self._count(entry)
            if count > (readings[-1][1] if readings else 0):  # 0 also means that nothing was heard of the node
                readings.append((now, count))
            self._readings[entry.node] = readings

    def grown_at(self, node: NodeId) -> float | None:
        """Return when the node's counter was last seen to grow; None if it was not."""
        readings = self._readings.get(node)
        return readings[-1][0] if readings is not None and len(readings) > 1 else None

    def interval_s(self, node: NodeId) -> float:
        """Return the mean time between two updates in which the node's counter has grown; 0 if it is not known."""
        readings = self._readings.get(node, deque())
        return (readings[-1][0] - readings[0][0]) / (len(readings) - 1) if len(readings) > 1 else 0.0

    def of(self, node: NodeId, now: float) -> float | None:
        """Return the node's speed in counts per second; None if too little is known yet."""
        readings = self._readings.get(node)
        if readings is None or len(readings) < 2:
            return None
        (since, first), (until, last) = readings[0], readings[-1]
        span_s = until - since
        late_s = now - until - PATIENCE * span_s / (len(readings) - 1)
        return (last - first) / (span_s + max(0.0, late_s))
